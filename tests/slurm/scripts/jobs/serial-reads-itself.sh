#!/bin/bash
#SBATCH --output=out
[ "$1" = again ] && exec echo runs itself
[ "${BASH_SOURCE[0]}" = "$0" ] && echo is not sourced
cmp "$0" serial-reads-itself.sh && "$0" again
