#!/bin/sh
# Prints the task variables and metrics that only a secure cluster has.

mete run --chdir=/ -- env | grep -oE '^(USER|LOGNAME|HOME|METE_CREDENTIALS[A-Z_]*|METE_UMASK)='
for address in $METRICS; do
    curl -fsS --noproxy '*' "http://$address/metrics" | grep '^# TYPE mete_certificate'
done
