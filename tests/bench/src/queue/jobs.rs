//! The jobs of `bench queue`, as requests and as arguments of `sbatch`.

use std::collections::BTreeMap;

use mete_cli::error::{CliError, Outcome};
use mete_proto::batch::v1::{JobSpec, OutputFiles, SlurmRequest, SubmitRequest};
use tokio::process::Command;

use super::{NODE_CPUS, Queue};
use crate::{ScratchDir, scatter};

/// A name of 21 bytes, `=` and a value of 128.
const VARIABLE_BYTES: u32 = 150;

const SCRIPT_NAME: &str = "job.sh";
const SCRIPT: &str =
    "#!/bin/sh\nset -eu\necho \"job $SLURM_JOB_ID starts\"\nexec /bin/sleep 86400\n";

#[derive(Clone, Copy)]
pub(super) struct Job {
    index: u32,
    pub(super) cpus: u32,
    memory_mib: u64,
    minutes: u64,
}

impl Job {
    /// Takes a whole node for longer than the benchmark runs.
    pub(super) const FILLER: Self = Self {
        index: 0,
        cpus: NODE_CPUS,
        memory_mib: 1_024,
        minutes: 12 * 60,
    };

    /// 1 to 16 CPUs, 256 MiB to 32 GiB, and 1 to 48 hours.
    pub(super) fn nth(index: u32) -> Self {
        Self {
            index,
            cpus: 1 << (index % 5),
            memory_mib: 256 * (1 + scatter(("memory", index)) % 128),
            minutes: 60 * (1 + scatter(("time", index)) % 48),
        }
    }

    /// The same job with one CPU.
    pub(super) fn serial(self) -> Self {
        Self { cpus: 1, ..self }
    }
}

pub(super) struct Workload {
    users: u32,
    /// They have the same names, but no value in common.
    environments: Vec<BTreeMap<String, String>>,
    /// Holds the script, and is the working directory.
    directory: ScratchDir,
}

impl Workload {
    pub(super) fn new(size: Queue) -> Outcome<Self> {
        let environment = |number: u32| {
            let variable = |at: u32| {
                let words = (0..8).map(|word| format!("{:016x}", scatter((number, at, word))));
                (format!("MODULE_VARIABLE_{at:05}"), words.collect())
            };
            let count = size.environment_kb * 1_000 / VARIABLE_BYTES;
            (0..count).map(variable).collect()
        };
        let directory = ScratchDir::make()?;
        std::fs::write(directory.0.join(SCRIPT_NAME), SCRIPT)
            .map_err(|error| CliError::io("cannot write the job script", &error))?;
        Ok(Self {
            users: size.users,
            environments: (0..size.environments).map(environment).collect(),
            directory,
        })
    }

    fn user(&self, job: Job) -> String {
        format!("u{}", scatter(("user", job.index)) % u64::from(self.users))
    }

    fn environment(&self, job: Job) -> &BTreeMap<String, String> {
        &self.environments[job.index as usize % self.environments.len()]
    }

    /// What `sbatch` sends for [`Self::arguments`], without the few variables that it adds.
    pub(super) fn request(&self, job: Job) -> SubmitRequest {
        let spec = JobSpec {
            name: SCRIPT_NAME.to_owned(),
            user: self.user(job),
            command: vec![SCRIPT_NAME.to_owned()],
            script: SCRIPT.into(),
            environment: self.environment(job).clone(),
            working_directory: self.directory.0.display().to_string(),
            time_limit_ms: job.minutes * 60_000,
            files: Some(OutputFiles {
                output: "slurm-%j.out".to_owned(),
                ..OutputFiles::default()
            }),
            slurm_names: true,
            slurm: Some(SlurmRequest {
                cpus_per_task: job.cpus,
                memory_per_node_bytes: Some(job.memory_mib << 20),
                ..SlurmRequest::default()
            }),
            ..JobSpec::default()
        };
        SubmitRequest {
            spec: Some(spec),
            key: uuid::Uuid::new_v4().to_string(),
            ..SubmitRequest::default()
        }
    }

    /// Completes an `sbatch` command.
    pub(super) fn arguments(&self, mut sbatch: Command, job: Job) -> Command {
        sbatch
            .envs(self.environment(job))
            .env("USER", self.user(job));
        sbatch.current_dir(&self.directory.0).args([
            &format!("--cpus-per-task={}", job.cpus),
            &format!("--mem={}", job.memory_mib),
            &format!("--time={}", job.minutes),
            SCRIPT_NAME,
        ]);
        sbatch
    }
}
