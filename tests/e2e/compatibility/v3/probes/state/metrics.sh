#!/bin/sh
# Prints the health endpoints, each metric's type, and each label of each metric.

# A histogram appears with its first observation, so make a claim wait.
mete run --array=0-1 --gpus=1 -- sleep 0.2

# Some metrics exist only while a GPU is held.
job=$(mete submit --gpus=1 -- sleep 600)
trap 'mete batch cancel "$job" >/dev/null' EXIT
mete batch wait "$job" --for running >/dev/null

for address in $METRICS; do
    curl -fsS --noproxy '*' "http://$address/metrics" >metrics
    daemon=$(sed -n 's/^mete_build_info.*daemon="\([a-z]*\)".*/\1/p' metrics)
    for path in healthz readyz; do
        curl -sS --noproxy '*' -o /dev/null -w "$daemon /$path %{http_code}\n" "http://$address/$path"
    done
    # Huge pages depend on the host.
    sed -E '/hugepages/d; s/="[^"]*"//g; s/[{},]/ /g' metrics | awk -v daemon="$daemon" '
        /^# TYPE/ { print daemon, $3, $4 }
        /^mete_/ { print daemon, $1; for (i = 2; i < NF; i++) print daemon, $1 "{" $i "}" }'
done
