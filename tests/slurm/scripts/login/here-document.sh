#!/bin/bash
sbatch <<END
#!/bin/bash
#SBATCH --job-name=$PROJECT
#SBATCH --cpus-per-task=2
./app $PROJECT \$SLURM_JOB_NAME
END
