#!/bin/sh
# Prints the stored calendar as Slurm's commands show it, and why a job waits for a booking.

export TZ=UTC
mete quota plan --check -f "$(dirname "$0")/../../roles.toml" >/dev/null
echo "the roles file changes nothing"
for name in course kernel; do
    mete slurm scontrol -o show reservation $name | tr ' ' '\n' | sed "s/^/$name /" |
        grep -vE "^kernel (Nodes|NodeCnt|CoreCnt|TRES)=" # These include the agent of the probes.
done
mete slurm squeue --noheader --reservation=course --format='booked %j %v'
mete why job reserved -o json | grep -oE '"(BOOKING)"'
