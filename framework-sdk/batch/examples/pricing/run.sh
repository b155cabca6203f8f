#!/bin/sh
# Submits the simulations and the job that depends on them; the last command's output is the price.
set -e
cd "$(dirname "$0")"
# Not in /tmp, of which each task may have its own.
results=$(mktemp -d "$PWD/results.XXXXXX")
trap 'rm -rf "$results"' EXIT
simulations=$(mete submit --name simulate --array 0-19 --cpus 0.1 --memory 64MiB --retries 2 \
  --env RESULTS="$results" -- python3 simulate.py)
mete run --name mean --after "$simulations" --cpus 0.1 --memory 64MiB \
  --env RESULTS="$results" -- python3 mean.py
