#!/bin/sh
# Prints the options and fields of Slurm's commands, and the stored Slurm jobs.

for command in sbatch srun salloc squeue scancel sacct sinfo scontrol sacctmgr sshare sprio sstat seff; do
    mete slurm $command --help | sed '/^Refused:/,$d' | awk -v command=$command '
        /^ +-., --/ { print command, $1, $2; print command, $2 }
        /^ +--/ { print command, $1 }'
done
for command in squeue sacct sinfo sshare sstat; do
    mete slurm $command --helpformat | tr -s ' ' '\n' | sed "s/^/$command field /"
done
mete slurm squeue --noheader --array --format='stored %i %A %j %T %r %P %a %q %C %D %m %y' | grep sbatch-
mete slurm sacct -nPX --name=sbatch-ended -S 2089-01-01 -E 2091-01-01 --format=JobID,JobName,State,ExitCode,Account,Timelimit,ReqMem,NodeList,Comment
for command in squeue sinfo 'sacct -S 2089-01-01 -E 2091-01-01'; do
    # shellcheck disable=SC2086 # The command has arguments.
    mete slurm $command --json | grep -oE '"[a-z_]+":' | sed "s/^/${command%% *} key /"
done
