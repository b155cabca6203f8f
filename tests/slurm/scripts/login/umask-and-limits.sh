#!/bin/bash
umask 027
ulimit -Ss 16384
sbatch --wrap='umask; ulimit -s'
