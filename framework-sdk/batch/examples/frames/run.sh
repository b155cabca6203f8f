#!/bin/sh
set -e
cd "$(dirname "$0")"
film=${FILM:-$(pwd)}
# Not in /tmp, of which each task may have its own.
frames=$(mktemp -d "$PWD/frames.XXXXXX")
trap 'rm -rf "$frames"' EXIT
drawn=$(mete submit --name frame --array 0-11%4 --retries 2 --cpus 0.1 --memory 64MiB \
  --env FRAMES="$frames" -- python3 frame.py)
mete run --name film --after "$drawn" --cpus 0.1 --memory 64MiB \
  --env FRAMES="$frames" --env FILM="$film" -- python3 film.py
