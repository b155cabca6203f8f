//! Builds the launches of a job's elements: one shared task spec, plus each element's labels,
//! output paths and Slurm variables.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_proto::batch::v1::OutputFiles;
use mete_proto::exec::{ERROR, OUTPUT};
use mete_sdk::model::{Span, TaskSpec, Timestamp};
use mete_sdk::{Launch, RunId, Slot};

use crate::job::Job;
use crate::launcher;

use crate::task_spec::{TIME_LIMIT, task_spec};

/// Slurm's variables that describe the nodes of a job. A gang does not get them, and must not see
/// those of the job that submitted it.
const NODE_VARIABLES: [&str; 7] = [
    "SLURM_JOB_NODELIST",
    "SLURM_NODELIST",
    "SLURM_JOB_NUM_NODES",
    "SLURM_NNODES",
    "SLURM_PROCID",
    "SLURM_LOCALID",
    "SLURM_NODEID",
];

/// The run label that holds the launch time, in milliseconds since the Unix epoch.
pub(crate) const LAUNCHED_LABEL: &str = "launched";

/// The run label that holds its time limit in milliseconds, which may differ from the job's.
pub(crate) const TIME_LIMIT_LABEL: &str = "time-limit-ms";

/// An element that was chosen for a launch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Start {
    pub run: RunId,
    pub index: u32,
    pub array: bool,
    /// Its job is a gang.
    pub together: bool,
    /// The element's position in its job, from 0.
    pub rank: usize,
}

/// The part of a launch that all elements of a job share.
#[derive(Debug)]
pub(crate) struct LaunchTemplate {
    pub(crate) spec: Arc<TaskSpec>,
    /// In a job with a launcher, the spec of every rank but the first.
    idle: Option<Arc<TaskSpec>>,
    number: u64,
    id: String,
    name: String,
    user: String,
    files: OutputFiles,
    /// The first and last index, the step between them, and how many there are.
    array: (u32, u32, u32, usize),
    /// Whether to set Slurm's variables.
    slurm: bool,
    /// Whether to label runs with their launch time, which warning signals need after a restart.
    dated: bool,
}

/// The time limit of a backfill slot, in milliseconds.
pub(crate) fn limit_of(slot: &Slot) -> Option<u64> {
    u64::try_from(slot.longest?.as_millis()).ok()
}

impl LaunchTemplate {
    pub(crate) fn of(job: &Job) -> Self {
        let (first, last) = (job.indices.first(), job.indices.last());
        let first = first.copied().unwrap_or(0);
        let second = job.indices.get(1).copied();
        let mut spec = task_spec(job);
        if job.spec.slurm_names {
            spec.environment
                .retain(|name, _| !NODE_VARIABLES.contains(&name.as_str()));
        }
        let idle = job.spec.launcher.then(|| TaskSpec {
            command: launcher::IDLE.map(str::to_owned).to_vec(),
            ..spec.clone()
        });
        Self {
            spec: Arc::new(spec),
            idle: idle.map(Arc::new),
            number: job.number,
            id: job.name.clone(),
            name: job.full_name().to_owned(),
            user: job.spec.user.clone(),
            files: job.spec.files.clone().unwrap_or_default(),
            array: (
                first,
                last.copied().unwrap_or(0),
                second.map_or(1, |second| second.saturating_sub(first)),
                job.indices.len(),
            ),
            slurm: job.spec.slurm_names,
            dated: job.spec.warning.is_some(),
        }
    }

    /// The launch of one element on a node.
    pub(crate) fn launch(&self, start: &Start, node: &str, now: Timestamp) -> Launch {
        let spec = self.idle.as_ref().filter(|_| start.rank > 0);
        let spec = Arc::clone(spec.unwrap_or(&self.spec));
        let mut launch = Launch::new(start.run.clone(), spec);
        let labels = &mut launch.labels;
        labels.insert("job".to_owned(), self.id.clone());
        labels.insert("element".to_owned(), start.index.to_string());
        if self.dated {
            labels.insert(LAUNCHED_LABEL.to_owned(), now.0.to_string());
            labels.extend(
                self.spec
                    .time_limit
                    .map(|limit| (TIME_LIMIT_LABEL.to_owned(), limit.0.to_string())),
            );
        }
        let mut set = |name: &str, value: String| {
            launch.environment.insert(name.to_owned(), value);
        };
        if start.array {
            set("METE_INDEX", start.index.to_string());
        }
        let output = self.path(&self.files.output, start, node);
        let error = self.path(&self.files.error, start, node);
        for (name, path) in [OUTPUT, ERROR].into_iter().zip([output, error]) {
            if !path.is_empty() {
                set(name, path);
            }
        }
        if self.slurm {
            launch.environment.extend(self.slurm_variables(start, node));
        }
        launch
    }

    /// The launch of one element in a slot, which may shorten its time limit.
    pub(crate) fn launch_in(&self, start: &Start, slot: &Slot, now: Timestamp) -> Launch {
        let mut launch = self.launch(start, &slot.node, now);
        if let Some(limit) = limit_of(slot).filter(|it| Some(Span(*it)) < self.spec.time_limit) {
            let spec = Arc::make_mut(&mut launch.spec);
            spec.time_limit = Some(Span(limit));
            spec.environment
                .insert(TIME_LIMIT.to_owned(), (limit / 1000).to_string());
            launch
                .labels
                .insert(TIME_LIMIT_LABEL.to_owned(), limit.to_string());
        }
        launch
    }

    /// Slurm's variables for one element. They override those inherited from the submitter. An
    /// array element's id has the form `41_7`, which mete's commands also accept.
    fn slurm_variables(&self, start: &Start, node: &str) -> BTreeMap<String, String> {
        let number = self.number.to_string();
        let mut all = vec![
            ("SLURM_JOB_NAME", self.name.clone()),
            ("SLURM_JOB_USER", self.user.clone()),
            ("SLURMD_NODENAME", node.to_owned()),
            (
                "SLURM_RESTART_COUNT",
                start.run.attempt.saturating_sub(1).to_string(),
            ),
        ];
        let mut id = number.clone();
        if start.array && !start.together {
            let (first, last, step, count) = self.array;
            id = format!("{number}_{}", start.index);
            all.extend([
                ("SLURM_ARRAY_JOB_ID", number),
                ("SLURM_ARRAY_TASK_ID", start.index.to_string()),
                ("SLURM_ARRAY_TASK_MIN", first.to_string()),
                ("SLURM_ARRAY_TASK_MAX", last.to_string()),
                ("SLURM_ARRAY_TASK_STEP", step.to_string()),
                ("SLURM_ARRAY_TASK_COUNT", count.to_string()),
            ]);
        }
        if !start.together {
            let values = [node, node, "1", "1", "0", "0", "0"].map(str::to_owned);
            all.extend(NODE_VARIABLES.into_iter().zip(values));
            // Only the submitter knows the number of tasks.
            if !self.spec.environment.contains_key("SLURM_NTASKS") {
                all.push(("SLURM_NTASKS", "1".to_owned()));
            }
        }
        all.extend([("SLURM_JOB_ID", id.clone()), ("SLURM_JOBID", id)]);
        let owned = |(name, value): (&str, String)| (name.to_owned(), value);
        all.into_iter().map(owned).collect()
    }

    /// Fills a pattern such as `%x-%j.out`; `%4a` has at least four digits.
    fn path(&self, pattern: &str, start: &Start, node: &str) -> String {
        let mut path = String::new();
        let mut letters = pattern.chars().peekable();
        while let Some(letter) = letters.next() {
            if letter != '%' {
                path.push(letter);
                continue;
            }
            let mut width: usize = 0;
            while let Some(digit) = letters.peek().and_then(|letter| letter.to_digit(10)) {
                width = width
                    .saturating_mul(10)
                    .saturating_add(usize::try_from(digit).unwrap_or(0));
                letters.next();
            }
            let width = width.min(10);
            let number = |number: u64| format!("{number:0width$}");
            match letters.next() {
                Some('x') => path.push_str(&self.name),
                Some('j') if start.array && !start.together && !pattern.contains("%a") => {
                    path += &format!("{}_{}", number(self.number), start.index);
                }
                Some('j' | 'A') => path += &number(self.number),
                Some('a') => path += &number(start.index.into()),
                Some('N') => path.push_str(node),
                Some('n' | 't') => path += &number(u64::try_from(start.rank).unwrap_or(0)),
                Some('u') => path.push_str(&self.user),
                Some('%') => path.push('%'),
                Some(other) => path.extend(['%', other]),
                None => path.push('%'),
            }
        }
        path
    }
}

#[cfg(test)]
mod tests {
    use mete_proto::batch::v1::JobSpec;

    use super::*;
    use crate::element::Attempt;
    use crate::queue::Queue;

    fn launched(spec: JobSpec) -> Vec<BTreeMap<String, String>> {
        let mut queue = Queue::new();
        let spec = JobSpec {
            name: "sim".to_owned(),
            command: vec!["true".to_owned()],
            user: "ada".to_owned(),
            ..spec
        };
        let job = queue
            .submit(spec, String::new(), Timestamp(0))
            .expect("a job");
        let plan = LaunchTemplate::of(queue.find(&job.name).expect("it is there"));
        let starts = std::iter::from_fn(|| queue.start_next(&job.name, Attempt::default()));
        let launches = starts.map(|start| plan.launch(&start, "n7", Timestamp(5)));
        launches.map(|launch| launch.environment).collect()
    }

    fn files(output: &str) -> Option<OutputFiles> {
        Some(OutputFiles {
            output: output.to_owned(),
            ..OutputFiles::default()
        })
    }

    #[test]
    fn patterns_of_files_are_filled_as_slurm_fills_them() {
        for (pattern, array, path) in [
            ("%x-%j.out", "", "sim-1.out"),
            ("%x-%A_%4a.%N", "7", "sim-1_0007.n7"),
            ("%j.%u", "7", "1_7.ada"),
            ("/logs/%j/%a%%", "7", "/logs/1/7%"),
            ("%q%", "", "%q%"),
        ] {
            let spec = JobSpec {
                files: files(pattern),
                array: array.to_owned(),
                ..JobSpec::default()
            };
            assert_eq!(launched(spec)[0]["METE_OUTPUT"], path, "{pattern}");
        }
    }

    #[test]
    fn the_jobs_own_variables_override_inherited_ones() {
        let inherited = ["SLURM_JOB_ID", "SLURM_JOB_NAME", "SLURM_ARRAY_TASK_ID"];
        let inherited = inherited.map(|name| (name.to_owned(), "parent".to_owned()));
        let all = launched(JobSpec {
            array: "4".to_owned(),
            slurm_names: true,
            full_name: "sim #2".to_owned(),
            environment: inherited.clone().into(),
            ..JobSpec::default()
        });
        let own = inherited.map(|(name, _)| all[0][&name].clone());
        assert_eq!(own, ["1_4", "sim #2", "4"]);
    }

    #[test]
    fn an_element_of_an_array_knows_itself_by_slurms_names() {
        let all = launched(JobSpec {
            array: "2-8:3".to_owned(),
            slurm_names: true,
            ..JobSpec::default()
        });
        let last = &all[2];
        for (name, value) in [
            ("SLURM_JOB_ID", "1_8"),
            ("SLURM_ARRAY_JOB_ID", "1"),
            ("SLURM_ARRAY_TASK_ID", "8"),
            ("SLURM_ARRAY_TASK_MIN", "2"),
            ("SLURM_ARRAY_TASK_MAX", "8"),
            ("SLURM_ARRAY_TASK_STEP", "3"),
            ("SLURM_ARRAY_TASK_COUNT", "3"),
            ("SLURM_JOB_NODELIST", "n7"),
            ("SLURM_RESTART_COUNT", "0"),
        ] {
            assert_eq!(last[name], value, "{name}");
        }
        let plain = launched(JobSpec::default());
        assert!(plain[0].keys().all(|name| !name.starts_with("SLURM")));
    }
}
