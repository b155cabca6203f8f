//! The service framework's settings.

use mete_client::security::Credentials;
use mete_model::constraints::{NODE, Spread};
use mete_model::quota::Band;
use mete_model::{Bytes, ClassPath, MilliCpu, Partition, Span};
use mete_sdk::{Claim, TaskSpec};
use mete_service::Config;

use super::common::{FAILOVER_TIMEOUT_RANGE, faults_of};
use super::kinds::{BAND, BYTES, COUNT_U32, CPUS, KEEP, Kind, ROLE, TEXT, TIME};
use super::{Daemon, common};
use crate::values::{self, DeviceCount};

const GPUS: Kind<DeviceCount> = Kind {
    read: |text| {
        let gpus = values::gpus(text)?;
        ClassPath::new(&gpus.class).map_err(|bad| bad.to_string())?;
        Ok(gpus)
    },
    show: |gpus| match gpus.class.split_once('/') {
        Some((_, model)) => format!("{}:{model}", MilliCpu(gpus.milli)),
        None => MilliCpu(gpus.milli).to_string(),
    },
};

const GPU_MODELS: Kind<String> = Kind {
    read: |text| values::gpu_models(text).map(|_| text.to_owned()),
    show: Clone::clone,
};

const GPU_MEMORY: Kind<Bytes> = Kind {
    read: |text| values::gpu_memory(text).and_then(|_| values::bytes(text)),
    show: |size| match size.0 % 1_000_000_000 {
        0 => format!("{}GB", size.0 / 1_000_000_000),
        _ => (BYTES.show)(size),
    },
};

const SPREAD: Kind<Option<Spread>> = Kind {
    read: |text| match text {
        "none" => Ok(None),
        _ => text
            .parse::<Spread>()
            .map(Some)
            .map_err(|bad| bad.to_string()),
    },
    show: |spread| {
        spread
            .as_ref()
            .map_or_else(|| "none".to_owned(), Spread::to_string)
    },
};

/// Whether the replacement starts first.
const ON_DRAIN: Kind<bool> = Kind {
    read: |text| match text {
        "start-first" => Ok(true),
        "stop-first" => Ok(false),
        _ => Err("expected start-first or stop-first".to_owned()),
    },
    show: |start| if *start { "start-first" } else { "stop-first" }.to_owned(),
};

type Setting = super::Setting<Service>;

/// The settings of `service start`.
#[derive(Clone, Debug)]
pub struct Service {
    /// Where it serves metrics and health checks.
    pub metrics: Option<String>,
    /// `host:port` of the masters.
    pub masters: Vec<String>,
    /// The framework's name, and that of its tasks.
    pub name: String,
    /// The role that is charged.
    pub role: String,
    /// How long its tasks live without it.
    pub failover_timeout: Span,
    /// How many tasks.
    pub count: u32,
    /// CPUs of each.
    pub cpus: MilliCpu,
    /// Memory of each.
    pub memory: Bytes,
    /// GPUs of each.
    pub gpus: Option<DeviceCount>,
    /// The acceptable GPU models; empty for any.
    pub gpu_models: Vec<String>,
    /// Minimum memory of each GPU.
    pub gpu_memory: Option<Bytes>,
    /// The band of their claim.
    pub band: Band,
    /// The node label that the tasks are spread over.
    pub spread: Option<Spread>,
    /// Whether a task on a draining node runs until its replacement does.
    pub start_first: bool,
    /// argv of each.
    pub command: Vec<String>,
    /// What happens to a task while its node is unreachable.
    pub partition: Partition,
}

impl Default for Service {
    fn default() -> Self {
        Self {
            metrics: None,
            masters: Vec::new(),
            name: "service".to_owned(),
            role: "service".to_owned(),
            failover_timeout: Span::days(7),
            count: 1,
            cpus: MilliCpu(500),
            memory: Bytes(64 << 20),
            gpus: None,
            gpu_models: Vec::new(),
            gpu_memory: None,
            band: Band::default(),
            spread: Some(Spread {
                label: NODE.to_owned(),
                most: 0,
            }),
            start_first: true,
            command: Vec::new(),
            partition: Partition::default(),
        }
    }
}

impl Service {
    /// Builds the framework's configuration.
    #[must_use]
    pub fn config(&self) -> Config {
        let mut task = TaskSpec::command(&self.name, &self.command);
        task.run.partition = self.partition;
        task.run.end_with_device = self.wants_gpus();
        let mut claim = Claim::cpu_milli(self.cpus.0)
            .memory(self.memory)
            .band(self.band);
        if let Some(spread) = &self.spread {
            claim = claim.spread(&spread.to_string());
        }
        Config {
            start_first: self.start_first,
            masters: self.masters.clone(),
            name: self.name.clone(),
            role: self.role.clone(),
            failover_timeout: self.failover_timeout,
            services: vec![mete_service::Service {
                task,
                name: self.name.clone(),
                count: self.count,
                claim: self.with_gpus(claim),
            }],
        }
    }

    fn wants_gpus(&self) -> bool {
        self.gpus.is_some() || !self.gpu_models.is_empty() || self.gpu_memory.is_some()
    }

    fn with_gpus(&self, mut claim: Claim) -> Claim {
        if !self.gpu_models.is_empty() {
            claim = claim.gpu_models(&self.gpu_models);
        }
        if let Some(min) = self.gpu_memory {
            claim = claim.gpu_memory(min);
        }
        match self
            .gpus
            .as_ref()
            .map(|it| (&it.class, it.count_and_milli()))
        {
            Some((class, (1, milli))) => claim.device_milli(class, milli),
            Some((class, (count, _))) => claim.device(class, count),
            None if self.wants_gpus() => claim.gpus(1),
            None => claim,
        }
    }
}

impl Daemon for Service {
    const NAME: &'static str = "service";

    fn settings() -> Vec<Setting> {
        [framework(), task()].concat()
    }

    fn credentials(&self, masters: &[String]) -> Option<Credentials> {
        Credentials::discover(masters, Some(&self.name))
    }

    fn faults(&self) -> Vec<(&'static str, String)> {
        faults_of(self.config().check(), |field| match field {
            "replace_after" => "task.replace_after",
            "stop_if_silent" => "task.stop_if_silent",
            role if role.starts_with("role") => "framework.role",
            _ => "framework.name",
        })
    }

    fn masters(&mut self) -> Option<&mut Vec<String>> {
        Some(&mut self.masters)
    }
}

fn framework() -> Vec<Setting> {
    let (min, max) = FAILOVER_TIMEOUT_RANGE.into_inner();
    let span = |time: std::time::Duration| Span::seconds(time.as_secs());
    vec![
        common::masters(|service| &mut service.masters),
        common::metrics("0.0.0.0:7458", |service| &mut service.metrics),
        common::name("Name of the framework and of its tasks", |service| {
            &mut service.name
        }),
        Setting::one(
            "framework.role",
            "Role that the tasks are charged to",
            ROLE,
            |service| &mut service.role,
        )
        .flag("role", "NAME"),
        Setting::within(
            "framework.failover_timeout",
            "How long tasks keep running while the framework is disconnected",
            TIME,
            span(min)..=span(max),
            |service| &mut service.failover_timeout,
        ),
    ]
}

fn task() -> Vec<Setting> {
    vec![
        Setting::within(
            "task.count",
            "Number of tasks",
            COUNT_U32,
            1..=100_000,
            |service| &mut service.count,
        )
        .flag("count", "N"),
        Setting::one(
            "task.cpus",
            "CPUs of each task, such as 2, 0.5 or 500m",
            CPUS,
            |service| &mut service.cpus,
        )
        .flag("cpus", "CPUS"),
        Setting::one("task.memory", "Memory of each task", BYTES, |service| {
            &mut service.memory
        })
        .flag("memory", "SIZE"),
        Setting::maybe(
            "task.gpus",
            "GPUs of each task, such as 1, 0.5 or 2:a100",
            GPUS,
            "1",
            |service| &mut service.gpus,
        )
        .flag("gpus", "N[:MODEL]"),
        Setting::many(
            "task.gpu_model",
            "Accept any of these GPU models; without a GPU count, asks for one GPU",
            GPU_MODELS,
            &["v100", "t4"],
            |service| &mut service.gpu_models,
        )
        .flag("gpu-model", "MODEL,…"),
        Setting::maybe(
            "task.gpu_memory",
            "Minimum memory of each GPU; without a GPU count, asks for one GPU",
            GPU_MEMORY,
            "40GB",
            |service| &mut service.gpu_memory,
        )
        .flag("gpu-memory", "SIZE"),
        Setting::one(
            "task.band",
            "Priority across roles: spill, batch, production or system, up to the role's max_band",
            BAND,
            |service| &mut service.band,
        )
        .flag("band", "BAND"),
        Setting::one(
            "task.spread",
            "Spread the tasks over the values of a node label, as evenly as there is room; \
             LABEL:MAX allows at most MAX per value, and none turns spreading off",
            SPREAD,
            |service| &mut service.spread,
        )
        .flag("spread", "LABEL"),
        Setting::one(
            "task.on_drain",
            "How a task leaves a draining node: start-first waits until its replacement runs, and \
             stop-first never runs both; a stop-if-silent time implies stop-first",
            ON_DRAIN,
            |service| &mut service.start_first,
        )
        .flag("on-drain", "ORDER"),
        Setting::maybe(
            "task.replace_after",
            "Replace a task when its node has been unreachable for this long; by default wait \
             until the node returns or is removed",
            TIME,
            "5m",
            |service| &mut service.partition.replace_after,
        )
        .flag("replace-after", "TIME"),
        Setting::one(
            "task.keep",
            "Which task to keep when a replaced one returns: newest or oldest",
            KEEP,
            |service| &mut service.partition.keep,
        )
        .flag("keep", "WHICH"),
        Setting::maybe(
            "task.stop_if_silent",
            "Stop a task when its node has had no contact with a master for this long, even if \
             the agent is down; must not exceed the replace-after time",
            TIME,
            "4m",
            |service| &mut service.partition.stop_if_silent,
        )
        .flag("stop-if-silent", "TIME"),
        Setting::many(
            "task.command",
            "The command, after `--`",
            TEXT,
            &["sh", "-c", "exec my-server"],
            |service| &mut service.command,
        )
        .words("CMD"),
    ]
}
