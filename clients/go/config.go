package fulcrum

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"os"
	"regexp"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
	"unicode"

	"google.golang.org/grpc/credentials"
)

const (
	defaultRouter  = "127.0.0.1:7400"
	defaultTimeout = 10 * time.Second
)

// Config has the settings of a client. An empty field takes its value from the environment variable that it names.
type Config struct {
	// Routers has addresses of the form HOST:PORT. The client uses one until it fails, and then the next.
	// Default: FULCRUM_ROUTER, separated by commas, or else 127.0.0.1:7400.
	Routers []string
	// Timeout limits each call whose context has no deadline, including its retries. Default: 10 s.
	Timeout time.Duration

	// TokenFile is a file with an access token. The client picks up a replaced file. Default: FULCRUM_TOKEN_FILE.
	TokenFile string
	// Token is an access token. Default: FULCRUM_TOKEN, unless there is a token file.
	Token string
	// TokenInClear allows sending the token to other machines without encryption.
	TokenInClear bool

	// CAFile has the authorities that sign the routers' certificates, in PEM format. It turns encryption on.
	// Each new connection reads the files again. Default: FULCRUM_TLS_CA.
	CAFile string
	// CertFile and KeyFile have the client's certificate and key. Default: FULCRUM_TLS_CERT and FULCRUM_TLS_KEY.
	CertFile, KeyFile string
	// ServerName is the name in the routers' certificates. Default: FULCRUM_TLS_SERVER_NAME, or else the router's host.
	ServerName string

	// TraceParent returns the W3C traceparent header of the context's span, or "". The trace then continues in the
	// servers. With OpenTelemetry:
	//
	//	func(ctx context.Context) string {
	//		carrier := propagation.MapCarrier{}
	//		propagation.TraceContext{}.Inject(ctx, carrier)
	//		return carrier["traceparent"]
	//	}
	TraceParent func(context.Context) string
}

// withDefaults fills the empty fields.
func (c Config) withDefaults() Config {
	if len(c.Routers) == 0 {
		c.Routers = strings.Split(cmp.Or(strings.TrimSpace(os.Getenv("FULCRUM_ROUTER")), defaultRouter), ",")
	}
	c.Timeout = cmp.Or(c.Timeout, defaultTimeout)

	if c.Token == "" {
		c.TokenFile = cmp.Or(c.TokenFile, os.Getenv("FULCRUM_TOKEN_FILE"))
	}
	if c.TokenFile == "" {
		c.Token = cmp.Or(c.Token, os.Getenv("FULCRUM_TOKEN"))
	}

	c.CAFile = cmp.Or(c.CAFile, os.Getenv("FULCRUM_TLS_CA"))
	c.CertFile = cmp.Or(c.CertFile, os.Getenv("FULCRUM_TLS_CERT"))
	c.KeyFile = cmp.Or(c.KeyFile, os.Getenv("FULCRUM_TLS_KEY"))
	c.ServerName = cmp.Or(c.ServerName, os.Getenv("FULCRUM_TLS_SERVER_NAME"))
	return c
}

// secretPattern matches a token or PEM text. The error of a missing file would quote it, if it is in place of a path.
var secretPattern = regexp.MustCompile(`fulcrum_\w+_[0-9a-f]{32}|-----BEGIN`)

func (c Config) check() error {
	switch {
	case secretPattern.MatchString(c.TokenFile + c.CAFile + c.CertFile + c.KeyFile):
		return invalid("a token or PEM text is in place of a path; set the path of its file")
	case c.Timeout < time.Millisecond:
		return invalid("Config.Timeout is %v; use a duration such as 10*time.Second", c.Timeout)
	case c.Token != "" && c.TokenFile != "":
		return invalid("set either Config.Token or Config.TokenFile")
	case (c.CertFile == "") != (c.KeyFile == ""):
		return invalid("set both Config.CertFile and Config.KeyFile, or neither")
	case c.CAFile == "" && (c.CertFile != "" || c.ServerName != ""):
		return invalid("encryption needs Config.CAFile or FULCRUM_TLS_CA")
	}
	return nil
}

// hostPort removes the scheme of an address. It rejects plain text if the settings need encryption.
func (c Config) hostPort(address string) (string, error) {
	scheme := "http://"
	if c.CAFile != "" {
		scheme = "https://"
	}
	address = strings.TrimPrefix(strings.TrimSpace(address), scheme)
	if strings.Contains(address, "://") {
		return "", invalid("the scheme of %q is wrong; use https:// with Config.CAFile, and http:// without", address)
	}

	host, port, err := net.SplitHostPort(address)
	if err == nil {
		_, err = strconv.ParseUint(port, 10, 16)
	}
	if err != nil || host == "" {
		return "", invalid("%q is not a router address; use HOST:PORT, such as %s", address, defaultRouter)
	}

	isSafe := c.CAFile != "" || host == "localhost" || net.ParseIP(host).IsLoopback()
	if c.Token+c.TokenFile != "" && !isSafe && !c.TokenInClear {
		return "", invalid("the token would reach %s without encryption; set Config.CAFile or TokenInClear", address)
	}
	return address, nil
}

// readToken returns the access token, or "" if none is configured. Its error does not contain the token.
func (c Config) readToken() (string, error) {
	if c.TokenFile == "" && c.Token == "" {
		return "", nil
	}

	text := c.Token
	if c.TokenFile != "" {
		contents, err := os.ReadFile(c.TokenFile)
		if err != nil {
			return "", err
		}
		text = string(contents)
	}

	text = strings.TrimSpace(text)
	isUnprintable := func(r rune) bool { return r <= ' ' || r >= unicode.MaxASCII }
	if !strings.HasPrefix(text, "fulcrum_") || strings.ContainsFunc(text, isUnprintable) {
		return "", fmt.Errorf("expected fulcrum_<id>_<secret>, as printed by `fulcrum token create`")
	}
	return text, nil
}

func (c Config) readTLS() (*tls.Config, error) {
	authorities, err := os.ReadFile(c.CAFile)
	if err != nil {
		return nil, err
	}
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	if !config.RootCAs.AppendCertsFromPEM(authorities) {
		return nil, fmt.Errorf("%s contains no certificate", c.CAFile)
	}
	if c.CertFile == "" {
		return config, nil
	}

	identity, err := tls.LoadX509KeyPair(c.CertFile, c.KeyFile)
	config.Certificates = []tls.Certificate{identity}
	return config, err
}

// secret is a credential whose files can be replaced while the program runs.
type secret[T any] struct {
	read func() (T, error)
	last atomic.Pointer[T]
}

func newSecret[T any](read func() (T, error)) (*secret[T], error) {
	value, err := read()
	s := &secret[T]{read: read}
	s.last.Store(&value)
	return s, err
}

// current reads the files again. While they are missing or invalid, it returns the last valid value.
func (s *secret[T]) current() T {
	value, err := s.read()
	if err != nil {
		return *s.last.Load()
	}
	s.last.Store(&value)
	return value
}

// reloadingTLS uses the current files for each handshake.
type reloadingTLS struct {
	credentials.TransportCredentials
	files      *secret[*tls.Config]
	serverName string
}

func (r reloadingTLS) ClientHandshake(
	ctx context.Context, authority string, socket net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return credentials.NewTLS(r.files.current()).ClientHandshake(ctx, cmp.Or(r.serverName, authority), socket)
}

func (r reloadingTLS) Clone() credentials.TransportCredentials { return r }
