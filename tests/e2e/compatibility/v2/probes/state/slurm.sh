#!/bin/sh
# Prints the options and fields of Slurm's commands, and the stored Slurm jobs.

for command in sbatch srun salloc squeue scancel sacct sinfo scontrol sacctmgr sshare; do
    mete slurm $command --help | sed '/^Refused:/,$d' | awk -v command=$command '
        /^ +-., --/ { print command, $1, $2; print command, $2 }
        /^ +--/ { print command, $1 }'
done
for command in squeue sacct sinfo; do
    mete slurm $command --helpformat | tr -s ' ' '\n' | sed "s/^/$command field /"
done
mete slurm squeue --noheader --array --format='stored %i %A %j %T %r %P %a %q %C %D %m %y' | grep sbatch-
mete slurm sacct -nPX -j 15 --format=JobID,JobName,State,ExitCode,Account,Timelimit,ReqMem,NodeList,Comment
