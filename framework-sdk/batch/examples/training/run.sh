#!/bin/sh
# If one rank is lost, all restart, so none waits forever for a missing peer.
set -e
cd "$(dirname "$0")"
job=$(mete submit --name train --gang 3 --share-node --cpus 0.1 --memory 64MiB -- python3 train.py)
mete batch wait "$job" > /dev/null
mete logs "$job/0"
