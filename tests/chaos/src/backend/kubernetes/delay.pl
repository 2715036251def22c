# Holds each packet of netfilter queue N for at least N milliseconds: delay.pl N
# It replaces netem, which some kernels lack. Perl is the only language with sockets on the machines of kind.
# The constants are those of linux/netlink.h and linux/netfilter/nfnetlink_queue.h.
use strict;
use constant {AF_NETLINK => 16, SOCK_RAW => 3, NETFILTER => 12, SOL_SOCKET => 1, SO_RCVBUFFORCE => 33};
use constant {PACKET => 0x300, VERDICT => 0x301, CONFIG => 0x302, REQUEST => 1, ACK => 4};
use constant {COMMAND => 1, PARAMETERS => 2, VERDICT_HEADER => 2, BIND => 1, COPY_META => 1, ACCEPT => 1};
use constant CLOCK_TICK => 0.01;

my $queue = shift;
socket(my $kernel, AF_NETLINK, SOCK_RAW, NETFILTER) or die "cannot open a netlink socket: $!";
setsockopt($kernel, SOL_SOCKET, SO_RCVBUFFORCE, 8 << 20);

sub request {
    my ($type, $flags, $attribute, $value) = @_;
    my $body = pack('x2 n S S a*', $queue, 4 + length $value, $attribute, $value);
    send($kernel, pack('L S S x8 a*', 16 + length $body, $type, $flags, $body), 0);
}

sub now {
    open(my $uptime, '<', '/proc/uptime') or die "cannot read the clock: $!";
    return 0 + <$uptime>;
}

request(CONFIG, REQUEST | ACK, COMMAND, pack('C x3', BIND));
recv($kernel, my $message, 4096, 0);
# The kernel refuses if another process already serves this queue.
exit if unpack('x16 l', $message);
request(CONFIG, REQUEST, PARAMETERS, pack('x4 C x3', COPY_META));

$0 = 'fulcrum-delay';
exit if fork;
close STDOUT;
close STDERR;

my @held;
while (1) {
    vec(my $readable, fileno $kernel, 1) = 1;
    if (select($readable, undef, undef, @held ? CLOCK_TICK / 2 : undef) > 0 && recv($kernel, $message, 4096, 0)) {
        my ($type, $id) = unpack('x4 S x18 N', $message);
        push @held, {id => $id, due => now() + CLOCK_TICK + $queue / 1000} if $type == PACKET;
    }
    my $now = now();
    request(VERDICT, REQUEST, VERDICT_HEADER, pack('N N', ACCEPT, shift(@held)->{id})) while @held && $held[0]{due} <= $now;
}
