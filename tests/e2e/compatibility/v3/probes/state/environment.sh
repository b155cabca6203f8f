#!/bin/sh
# Prints the public variables of each kind of job, and the keys of the grant file.

names() {
    sed -nE 's/^((METE_|SLURM)[A-Z_0-9]+|PATH|HOME|USER|TERM|ENVIRONMENT)=.*/\1/p' output |
        grep -vE '^METE_(ALLOCATION|STEPS|STOP_NOTICE|STDIN_FILE|PROPAGATE|SMALL_HEAP|SLOTS)$' |
        sed "s/^/$1 /"
    rm output
}

sbatch() {
    mete slurm sbatch --wait --output=output "$@" >/dev/null
}

mete run --cores=1 --gpus=1 --ports=2 --time=1h -t -- env >output
names job
mete run --array=0-0 --out=output --err=errors -- env
names array
mete run --gang=2 --launcher --cpus=0.1 --out=output --append -- env
names gang
sbatch --array=0-0 --mem=256M --gpus-per-node=1 --cpus-per-gpu=1 --wrap=env
names sbatch
sbatch -G1 --ntasks-per-gpu=1 --mem-per-gpu=256M --wrap=env
names sbatch
sbatch -n1 -c1 --ntasks-per-node=1 --mem-per-cpu=256M --gpus-per-task=1 --wrap='srun --mpi=none -m block env'
names srun
sbatch -p main -q scavenger -A physics --mail-type=END --wrap=env
names policy
mete run --gpus=1 --ports=1 -- sh -c "cat \"\$METE_GRANT_FILE\"" | grep -oE '"[a-z_]+":' | sed 's/^/grant /'
