#!/usr/bin/env bash
# Records the demo as docs/pictures/demo.svg. Run it on an idle machine, because the demo measures latencies.
# Needs Python 3.15 or later. An optional argument names a program `fulcrum` to use instead of that of `cargo demo`.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
folder=target/recording
fulcrum=${1:-target/quick/fulcrum}

[ $# -gt 0 ] || cargo fulcrum --version
python3 -m venv $folder
$folder/bin/pip install --quiet --disable-pip-version-check \
    asciinema==2.4.0 termtosvg==1.1.0 pyte==0.8.2 lxml==6.2.1 wcwidth==0.9.7 setuptools==65.5.0

TERM=xterm $folder/bin/asciinema rec $folder/demo.cast --overwrite --quiet --cols 84 --rows 33 --command "$fulcrum demo"
grep -q 'All guarantees were kept' $folder/demo.cast || { echo "error: the demo has failed" >&2 && exit 1; }

# The animation begins with the final screen, so that a viewer without animations shows the result.
python3 - $folder/demo.cast <<'PYTHON'
import json, pathlib, sys

cast = pathlib.Path(sys.argv[1])
header, *lines = cast.read_text().splitlines()
output = [(0, "\x1b[?25l\x1b[H\x1b[2J$ cargo demo\r\n")]
output += [(time + 1, text) for time, _, text in map(json.loads, lines)]
# termtosvg shortens each pause to 1 s. Repeated frames hold the final screen for longer.
events = [(time, "".join(text for _, text in output)) for time in range(8)]
events += [(time + 8, text) for time, text in output]
cast.write_text("\n".join([header, *(json.dumps([time, "o", text]) for time, text in events)]))
PYTHON
$folder/bin/termtosvg render $folder/demo.cast docs/pictures/demo.svg --template window_frame \
    --min-frame-duration 200 --max-frame-duration 1000
