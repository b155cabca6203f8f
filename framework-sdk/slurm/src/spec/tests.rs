//! Tests of the option table and of the jobs that it produces.

use super::*;
use crate::table::TABLE;

fn sbatch(directive: &str, variables: &str, arguments: &str) -> Result<JobSpec, String> {
    let words = |text: &str| {
        text.split_whitespace()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let environment = export::listed(Some(variables), &Environment::new())?;
    let (mut options, _) = Options::parse(Command::Sbatch, &words(arguments), &environment)?;
    assert!(options.read_line(2, &words(directive)).is_empty());
    job(&options, &environment)
}

#[test]
fn option_table_is_consistent() {
    assert!(TABLE.is_sorted_by_key(|row| row.0.long));
    for (option, _, rule) in TABLE {
        if let Rule::Refused(advice) | Rule::Noted(advice) = rule {
            assert!(advice.contains(' '), "--{} has no advice", option.long);
        }
    }
    for command in [Command::Sbatch, Command::Srun, Command::Salloc] {
        for (option, variable) in inputs::of(command) {
            assert!(command.row(option).is_some(), "{variable}");
        }
    }
}

#[test]
fn higher_precedence_overrides_related_options() {
    let directive = "--mem=1G --no-requeue -t 5 -x n1";
    let spec = sbatch(
        directive,
        "SBATCH_MEM_PER_CPU=2",
        "--requeue -t 0 --exclude=",
    )
    .expect("a job");
    let slurm = spec.slurm.expect("a request");
    assert_eq!(
        (slurm.memory_per_node_bytes, slurm.memory_per_cpu_bytes),
        (None, 2 << 20)
    );
    assert_eq!(
        (
            spec.ends.map(|it| it.no_requeue),
            spec.constraints,
            spec.time_limit_ms
        ),
        (Some(false), None, 0)
    );
    assert!(sbatch("--mem=1 --mem-per-cpu=1", "", "").is_err());
}

#[test]
fn memory_per_gpu_needs_gpus() {
    assert!(sbatch("--mem-per-gpu=1G", "", "").is_err());
    assert!(sbatch("--mem-per-gpu=1G", "", "-G1").is_ok());
}

#[test]
fn gres_may_have_several_types() {
    let spec = sbatch("--gres=gpu:a100:2,gpu:t4,fpga:3", "", "").expect("a job");
    let slurm = spec.slurm.expect("a request");
    assert_eq!((&*slurm.gpu_type, slurm.gpus_per_node), ("a100", 2));
    let others = slurm.extra.expect("devices").devices;
    let others: Vec<_> = others.iter().map(|it| (&*it.class, it.count)).collect();
    assert_eq!(others, [("gpu/t4", 1), ("fpga", 3)]);
}

#[test]
fn gpu_model_features_need_gpus() {
    let constraints = |line| {
        let all = sbatch(line, "", "")
            .expect("a job")
            .constraints
            .expect("constraints");
        [all.nodes, all.devices].concat()
    };
    assert_eq!(constraints("-C a100&ib -G1"), ["ib", "dev/gpu:model=a100"]);
    assert_eq!(constraints("-C a100"), ["a100"]);
}

#[test]
fn components_inherit_some_options() {
    let environment = Environment::new();
    let components = [
        "-J a -t 9 -c 2 --mem=1G -p gpu -G 1",
        "-t 5 -H",
        "--mem-per-cpu=1",
    ]
    .map(|it| {
        let words: Vec<String> = it.split(' ').map(str::to_owned).collect();
        let parsed = Options::parse(Command::Sbatch, &words, &environment);
        parsed.expect("options").0
    });
    let spec = heterogeneous(&components, &environment).expect("a job");
    let shown = spec.components.iter().map(|it| {
        let request = it.request.clone().expect("a request");
        let memory = request.memory_per_node_bytes() >> 30;
        format!(
            "{} {} {memory} {}",
            it.name, request.cpus_per_task, request.partition
        )
    });
    assert_eq!(shown.collect::<Vec<_>>(), ["a 2 1 gpu", "a 0 1 ", "a 0 0 "]);
    assert_eq!(spec.environment["SLURM_GPUS_HET_GROUP_0"], "1");
    assert_eq!(spec.time_limit_ms, 300_000);
    assert!(spec.conditions.is_some_and(|it| it.held));
}

#[test]
fn gpus_per_socket_and_task() {
    let request = |arguments| sbatch("", "", arguments).map(|it| it.slurm.expect("a request"));
    let sockets = request("--gpus-per-socket=a100:2 --sockets-per-node=2").expect("a job");
    assert_eq!((sockets.gpus_per_node, &*sockets.gpu_type), (4, "a100"));
    assert!(request("--gpus-per-socket=2").is_err());
    let tasks = request("--tres-per-task=cpu=3,gres/gpu:t4=1").expect("a job");
    assert_eq!((tasks.cpus_per_task, tasks.gpus_per_task), (3, 1));
}

#[test]
fn checkpoint_leaves_prefixes_of_chdir_alone() {
    let interval = |line: &str| {
        sbatch("", "", line).map(|it| it.ends.unwrap_or_default().checkpoint_interval_ms)
    };
    for line in [
        "--checkpoint=90",
        "--checkpoint 1:30:00",
        "--che 1h30m --ch /tmp",
    ] {
        assert_eq!(interval(line).ok(), Some(5_400_000), "{line}");
    }
    assert!(interval("--checkpoint=often").is_err());
}
