//! A launcher among elements that wait: how it finds the others, and how programs such as mpirun
//! start their daemons there.
//!
//! Each element is a host of its own for them, also where several share a node: only so does each
//! rank run in its element's groups and within its limits.

/// The shell's words in front of a launcher's command: the others keep their places, the first one
/// gets the files and variables by which Open MPI, PRRTE and MPICH find them. What Slurm's
/// variables would make them do is switched off. There is a remote shell for each of the others, in
/// the launcher's memory: their allocator is kept from beginning with huge pages.
pub(crate) const BEFORE: &str = r#"[ "$METE_RANK" = 0 ] || exec sleep 2147483647
d=$(dirname "$METE_GRANT_FILE")/launcher
mkdir "$d" 2>/dev/null && [ -w "$d" ] || d=$(mktemp -d) || exit 1
i=0
while [ "$i" -lt "$METE_SIZE" ]; do
  echo "mete-$i slots=${METE_SLOTS:=1}" >&3
  echo "mete-$i:$METE_SLOTS" >&4
  i=$((i+1))
done 3>"$d/hosts" 4>"$d/hosts.hydra"
small='MIMALLOC_ARENA_EAGER_COMMIT=0'
printf '#!/bin/sh\nexport %s\nexec "%s" batch remote "$@"\n' "$small" \
  "${METE_PROGRAM:-mete}" >"$d/remote"
chmod 755 "$d/remote"
export METE_HOSTFILE="$d/hosts" METE_REMOTE="$d/remote"
export OMPI_MCA_orte_default_hostfile="$d/hosts" OMPI_MCA_plm_rsh_agent="$d/remote"
export OMPI_MCA_plm=rsh OMPI_MCA_ras=^slurm OMPI_MCA_plm_rsh_no_tree_spawn=1
export PRTE_MCA_prte_default_hostfile="$d/hosts" PRTE_MCA_plm_ssh_agent="$d/remote"
export PRTE_MCA_plm=ssh PRTE_MCA_ras=^slurm PRTE_MCA_plm_ssh_no_tree_spawn=1
export HYDRA_HOST_FILE="$d/hosts.hydra" HYDRA_LAUNCHER=ssh HYDRA_LAUNCHER_EXEC="$d/remote"
export HYDRA_RMK=user
"#;
