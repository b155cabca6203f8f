#!/bin/sh
# Prints the jobs, attempts and steps that only the history database has.

mete slurm sacct -anPD -S 2089-01-01 -E 2091-01-01 --name=ok,failed,array,cancelled,archived \
    --format=JobID,JobName,User,State,ExitCode,Account,Partition,QOS,Timelimit,ReqMem,NodeList,Comment
