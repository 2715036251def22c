#!/bin/sh
# Replaces rustdoc for `cargo xtask site`. It documents only the Rust package, into $FULCRUM_REFERENCE.
#
# `cargo doc --package` would select other features than `cargo xtask verify`, and check all dependencies again.
set -eu
case " $* " in
  *" --crate-name fulcrum_client "*) ;;
  *" --crate-name "*) exit 0 ;;
esac

previous=
for argument; do
  shift
  if [ "$previous" = -o ]; then set -- "$@" "$FULCRUM_REFERENCE"; else set -- "$@" "$argument"; fi
  previous=$argument
done
exec rustdoc "$@"
