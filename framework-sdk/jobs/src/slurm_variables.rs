//! Slurm's variables that both the batch framework and the commands set.

use mete_proto::batch::v1::SlurmRequest;

use crate::submit::export::Environment;

/// `SLURM_TRES_PER_TASK`, such as `cpu=2,gres/gpu:a100=1`.
#[must_use]
pub fn tres_per_task(request: &SlurmRequest) -> Option<String> {
    let mut models = [&request.site_gpu_type, &request.gpu_type].into_iter();
    let model = models.find(|it| !it.is_empty());
    let gpu = model.map_or_else(|| "gres/gpu".to_owned(), |it| format!("gres/gpu:{it}"));
    let items: Vec<String> = [
        ("cpu", request.cpus_per_task),
        (&gpu, request.gpus_per_task),
    ]
    .into_iter()
    .filter(|(_, count)| *count > 0)
    .map(|(name, count)| format!("{name}={count}"))
    .collect();
    (!items.is_empty()).then(|| items.join(","))
}

/// `SLURM_TRES_BIND`, given the value of `--gpu-bind`.
#[must_use]
pub fn tres_bind(request: &SlurmRequest, gpu_bind: Option<&str>) -> Option<String> {
    match (gpu_bind, request.gpus_per_task) {
        (Some(rule), _) => Some(format!("gres/gpu:{rule}")),
        (None, 0) => None,
        (None, count) => Some(format!("gres/gpu:per_task:{count}")),
    }
}

/// Makes `mpirun` start its daemons with `srun --external-launcher`, so that they get all of the
/// job's CPUs and not those of one task. The user's own settings stay.
pub fn configure_mpirun(environment: &mut Environment) {
    let mut names = vec!["OMPI_MCA_plm_slurm_args", "PRTE_MCA_plm_slurm_args"];
    for (launcher, arguments) in [
        ("HYDRA_BOOTSTRAP", "HYDRA_LAUNCHER_EXTRA_ARGS"),
        (
            "I_MPI_HYDRA_BOOTSTRAP",
            "I_MPI_HYDRA_BOOTSTRAP_EXEC_EXTRA_ARGS",
        ),
    ] {
        let launcher = environment.entry(launcher.to_owned());
        if launcher.or_insert_with(|| "slurm".to_owned()) == "slurm" {
            names.push(arguments);
        }
    }
    for name in names {
        let arguments = environment.entry(name.to_owned());
        arguments.or_insert_with(|| "--external-launcher".to_owned());
    }
}
