#!/bin/sh
# Prints the stored site policy as Slurm's commands show it, and what it does to jobs.

mete policy plan --check -f "$(dirname "$0")/../../policy.toml" >/dev/null
echo "the policy file changes nothing"
mete slurm sinfo --noheader --format='partition %P %l %L'
mete slurm sacctmgr -nP show qos format=Name,Priority,MaxWall,MaxJobsPU | sed 's/^/qos /'
mete why job capped -o json | grep -oE '"(CAPPED)"'

for flags in --time=1h --time=2h '--qos=debug --time=1h' --qos=absent; do
    # shellcheck disable=SC2086 # Some have two flags.
    code=$(mete submit --dry-run --partition=short $flags -- true 2>&1 | sed -n 's/^error\[\([A-Z_]*\)\].*/\1/p')
    echo "$flags: ${code:-accepted}"
done
