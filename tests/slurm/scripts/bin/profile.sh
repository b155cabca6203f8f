# shellcheck shell=bash
# Read through BASH_ENV: records the variables of every batch script before its first line.
if [[ ${SLURM_JOB_ID-} && ! ${SLURM_STEP_NODELIST-} && ${RECORDED-} != "$SLURM_JOB_ID" ]]; then
  export RECORDED=$SLURM_JOB_ID
  "$CASE_DIRECTORY/app" script >/dev/null
fi
