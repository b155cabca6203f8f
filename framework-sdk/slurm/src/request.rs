//! A job's parsed options, and the parsers that the option table names.

mod features;

use mete_jobs::submit::flags::JobFlags;
use mete_jobs::submit::rules::{SignalAhead, signal_number};
use mete_proto::batch::v1::SlurmRequest;
use mete_proto::types::v1::DeviceWant;
use mete_sdk::model::Span;
use mete_sdk::model::device::WHOLE;

use super::job_option::JobOption;
use super::values;

type Parsed = Result<(), String>;

/// The parsed options.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Request {
    pub(crate) slurm: SlurmRequest,
    /// Those that mete's own flags can express.
    pub(crate) options: Vec<JobOption>,
    /// `--signal` has no `B:`.
    pub(crate) signals_steps: bool,
    /// `--sockets-per-node`, if it is given.
    pub(crate) sockets: Option<u32>,
}

impl Request {
    pub(crate) fn has_gpus(&self) -> bool {
        self.slurm.gpus > 0 || self.slurm.gpus_per_node > 0 || self.slurm.gpus_per_task > 0
    }

    pub(super) fn set(&mut self, option: JobOption) -> Parsed {
        option.set(&mut JobFlags::default())?;
        self.options.retain(|earlier| !option.replaces(earlier));
        self.options.push(option);
        Ok(())
    }

    /// `4` or `4-8`.
    pub(super) fn nodes(&mut self, text: &str) -> Parsed {
        let (min, max) = text.split_once('-').unwrap_or((text, text));
        let (min, max) = (values::count(min)?, values::count(max)?);
        if max < min {
            return Err("the maximum is less than the minimum".to_owned());
        }
        (self.slurm.min_nodes, self.slurm.max_nodes) = (min, max);
        Ok(())
    }

    pub(super) fn exclude(&mut self, text: &str) -> Parsed {
        match values::node_names(text)?.join("|").as_str() {
            "" => Ok(()),
            names => self.set(JobOption::Constraint(format!("node!={names}"))),
        }
    }

    pub(super) fn time(&mut self, option: fn(Span) -> JobOption, text: &str) -> Parsed {
        match values::seconds(text)? {
            0 => Ok(()),
            seconds => self.set(option(Span::seconds(seconds))),
        }
    }

    /// Also takes a time in Slurm's syntax, in which a number is minutes.
    pub(super) fn checkpoint(&mut self, text: &str) -> Parsed {
        let text = values::seconds(text).map_or(text.to_owned(), |it| format!("{it}s"));
        self.set(JobOption::Checkpoint(text))
    }

    pub(super) fn switches(&mut self, text: &str) -> Parsed {
        let time = |text: &str| values::seconds(text).map(Span::seconds);
        self.set(JobOption::Switches(
            mete_jobs::submit::rules::Switches::parse(text, time)?,
        ))
    }

    pub(super) fn dependency(&mut self, text: &str) -> Parsed {
        match values::dependency(text) {
            none if none.is_empty() => Ok(()),
            conditions => self.set(JobOption::Dependency(conditions)),
        }
    }

    /// Zero means all memory of each node, in any of the three options.
    pub(super) fn memory(
        &mut self,
        text: &str,
        field: fn(&mut SlurmRequest) -> &mut u64,
    ) -> Parsed {
        let (bytes, slurm) = (values::bytes(text)?, &mut self.slurm);
        (slurm.memory_per_cpu_bytes, slurm.memory_per_gpu_bytes) = (0, 0);
        slurm.memory_per_node_bytes = (bytes == 0).then_some(0);
        *field(slurm) = bytes;
        Ok(())
    }

    pub(super) fn gpus(&mut self, text: &str, field: fn(&mut SlurmRequest) -> &mut u32) -> Parsed {
        let several =
            || Err("several GPU types are not supported here; list them in --gres".to_owned());
        if text.contains(',') {
            return several();
        }
        let (model, count) = values::typed_count(text)?;
        if count == 0 {
            return Ok(());
        }
        if self.slurm.gpu_type.is_empty() {
            model.clone_into(&mut self.slurm.gpu_type);
        } else if !model.is_empty() && model != self.slurm.gpu_type {
            return several();
        }
        *field(&mut self.slurm) = count;
        Ok(())
    }

    /// `2` or `a100:2,t4:1`.
    pub(super) fn gpus_per_node(&mut self, text: &str) -> Parsed {
        self.gres(&format!("gpu:{}", text.replace(',', ",gpu:")))
    }

    /// `2` or `a100:2`, for each of the sockets that the job asks for.
    pub(super) fn gpus_per_socket(&mut self, text: &str) -> Parsed {
        let sockets = self.sockets.ok_or("it needs --sockets-per-node")?;
        self.gpus(text, |slurm| &mut slurm.gpus_per_node)?;
        self.slurm.gpus_per_node = self.slurm.gpus_per_node.saturating_mul(sockets);
        Ok(())
    }

    /// `cpu=4,gres/gpu:a100=1`.
    pub(super) fn per_task(&mut self, text: &str) -> Parsed {
        for item in text.replace('=', ":").split_terminator(',') {
            let item = item.trim_start_matches("gres/").trim_start_matches("gres:");
            match item.split_once(':').unwrap_or((item, "")) {
                ("cpu", count) => self.slurm.cpus_per_task = values::count(count)?,
                ("gpu", rest) => self.gpus(rest, |slurm| &mut slurm.gpus_per_task)?,
                _ => return Err("only cpu and gres/gpu are supported; use --gres".to_owned()),
            }
        }
        Ok(())
    }

    /// `gpu:a100:2,fpga`. `NAME:TYPE` is the device class `NAME/TYPE`.
    pub(super) fn gres(&mut self, text: &str) -> Parsed {
        for item in text
            .split(',')
            .filter(|it| !it.is_empty() && !it.eq_ignore_ascii_case("none"))
        {
            let item = item.trim_start_matches("gres/").trim_start_matches("gres:");
            let (name, rest) = item.split_once(':').unwrap_or((item, ""));
            let (kind, count) = values::typed_count(rest)?;
            let first = &self.slurm.gpu_type;
            if name == "gpu" && (first.is_empty() || kind.is_empty() || first == kind) {
                self.gpus(rest, |slurm| &mut slurm.gpus_per_node)?;
            } else if count > 0 {
                self.slurm
                    .extra
                    .get_or_insert_default()
                    .devices
                    .push(DeviceWant {
                        class: format!("{name}/{kind}").trim_end_matches('/').to_owned(),
                        count,
                        milli: WHOLE,
                    });
            }
        }
        Ok(())
    }

    /// Maps features to node labels. Alternatives that all name GPUs, such as `v100|t4`, are the
    /// acceptable GPU models.
    pub(super) fn features(&mut self, text: &str) -> Parsed {
        for clause in features::clauses(text)? {
            if clause.contains('|') && clause.split('|').all(values::is_gpu_model) {
                self.set(JobOption::GpuModels(clause.replace('|', ",")))?;
            } else {
                self.set(JobOption::Constraint(clause))?;
            }
        }
        Ok(())
    }

    /// A feature that looks like a GPU model is one in a job with GPUs, and otherwise a label.
    pub(crate) fn classify_features(&mut self) {
        let has_gpus = self.has_gpus();
        for option in &mut self.options {
            if let JobOption::Constraint(feature) = option
                && has_gpus
                && values::is_gpu_model(feature)
            {
                *option = JobOption::GpuModels(feature.clone());
            } else if let JobOption::GpuModels(models) = option
                && !has_gpus
            {
                *option = JobOption::Constraint(models.replace(',', "|"));
            }
        }
    }

    /// `[B:]USR1[@SECONDS]`. `R:` is ignored, since no job must end for a booking.
    pub(super) fn signal(&mut self, text: &str) -> Parsed {
        let (marks, rest) = text.rsplit_once(':').unwrap_or(("", text));
        if !marks.chars().all(|mark| "BbRr:".contains(mark)) {
            return Err("expected [B:]SIGNAL[@SECONDS]".to_owned());
        }
        let (signal, before) = rest.split_once('@').unwrap_or((rest, "60"));
        let signal = signal_number(signal)?;
        let before = Span::seconds(values::count(before)?.into());
        self.signals_steps = !marks.contains(['B', 'b']);
        self.set(JobOption::Signal(SignalAhead { signal, before }))
    }

    /// `matlab:2,ansys`.
    pub(super) fn licences(&mut self, text: &str) -> Parsed {
        if text.contains(['@', '|']) {
            return Err(
                "licence servers and alternatives are not supported; write NAME:N".to_owned(),
            );
        }
        text.split_terminator([',', ';']).try_for_each(|licence| {
            let (name, count) = licence.split_once([':', '=']).unwrap_or((licence, "1"));
            self.set(JobOption::Licence(format!("{name}={count}")))
        })
    }

    pub(super) fn hint(&mut self, text: &str) -> Parsed {
        match text {
            "nomultithread" | "compute_bound" => self.set(JobOption::WholeCores),
            "multithread" | "memory_bound" => Ok(()),
            _ => Err("use nomultithread or multithread".to_owned()),
        }
    }

    /// The maximum number of tasks or threads on a core.
    pub(super) fn per_core(&mut self, text: &str) -> Parsed {
        match values::count(text)? {
            1 => self.set(JobOption::WholeCores),
            _ => Ok(()),
        }
    }

    pub(super) fn kill_on_invalid_dependency(&mut self, text: &str) -> Parsed {
        match &*text.to_lowercase() {
            "yes" => Ok(()),
            "no" => self.set(JobOption::KeepUnmet),
            _ => Err("use yes or no".to_owned()),
        }
    }

    pub(super) fn open_mode(&mut self, text: &str) -> Parsed {
        match text.chars().next() {
            Some('a' | 'A') => self.set(JobOption::Append),
            Some('t' | 'T') => Ok(()),
            _ => Err("use append or truncate".to_owned()),
        }
    }
}
