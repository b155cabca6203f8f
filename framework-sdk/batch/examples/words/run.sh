#!/bin/sh
set -e
cd "$(dirname "$0")"
# Not in /tmp, of which each task may have its own.
shared=$(mktemp -d "$PWD/shared.XXXXXX")
trap 'rm -rf "$shared"' EXIT
task="--cpus 0.1 --memory 64MiB --env SHARED=$shared"
map=$(mete submit --name map --array 0-2 $task -- python3 count.py map)
reduce=$(mete submit --name reduce --array 0-1 --after "$map" $task -- python3 count.py reduce)
mete run --name top --after "$reduce" $task -- python3 count.py top
