//! Tests of TOML job files.

use std::path::Path;

use mete_common::text_file;
use mete_jobs::submit::Outcome;
use mete_jobs::submit::flags::JobFlags;
use mete_jobs::submit::job_file::*;
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::{Bytes, Code};

fn read(path: &Path) -> Outcome<JobSpec> {
    parse(
        path,
        &text_file::read(path, "job file")?,
        &JobFlags::default(),
    )
}

fn read_text(text: &str) -> Outcome<JobSpec> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("job.toml");
    std::fs::write(&path, text).expect("written");
    read(&path)
}

#[test]
fn empty_and_unused_keys_are_ignored() {
    let text = "name = ''\nrole = ''\n[run]\nimage = ''\nchdir = ''\nmounts = ['/a']\n\
                    [task]\narray = ''\nlauncher = false\n";
    assert_eq!(
        read_text(text).expect("a job"),
        read_text("").expect("a job")
    );
}

#[test]
fn unknown_band_names_line() {
    let spec = read_text("[task]\nband = \"spill\"\n").expect("a job");
    assert_eq!(spec.band(), mete_proto::types::v1::Band::Spill);
    let error = read_text("[task]\nband = \"urgent\"\n").expect_err("no such band");
    assert!(error.message.contains("line 2: task.band"), "{error}");
}

#[test]
fn reads_resources_and_limits() {
    let text = r#"
schema = "mete.job/v1"
name   = "train"
role   = "ml/vision"
[run]
command = ["python", "train.py"]
env     = { OMP_NUM_THREADS = "8" }
[task]
count  = 4
cpus   = 8
pinned = true
whole_cores = true
pages  = { 2MiB = 512 }
memory = "32GiB"
gpus   = { count = 2, model = "a100", same_numa = true }
[limits]
time    = "4h"
retries = 2
"#;
    let spec = read_text(text).expect("a job");
    let shape = spec.shape.expect("a shape");
    assert_eq!(
        (shape.cores, shape.cpu_milli, shape.memory_bytes),
        (8, 0, 32 << 30)
    );
    assert_eq!(
        (shape.devices[0].class.as_str(), shape.devices[0].count),
        ("gpu/a100", 2)
    );
    let layout = shape.layout.expect("a layout");
    assert_eq!((layout.whole_cores, layout.align.as_str()), (true, "numa"));
    assert_eq!(
        (shape.pages[0].size_bytes, shape.pages[0].count),
        (2 << 20, 512)
    );
    assert_eq!(spec.array, "0-3");
    assert_eq!((spec.time_limit_ms, spec.retries), (4 * 3_600_000, 2));
}

#[test]
fn reads_containers() {
    let text = r#"
[run]
image   = "example/train:1"
command = ["--epochs", "3"]
mounts  = ["/data:/in:ro"]
network = "own"
[[run.init]]
image   = "example/fetch:1"
[[run.beside]]
name    = "metrics"
image   = "example/metrics:1"
memory  = "64MiB"
restart = "on-failure"
"#;
    let spec = read_text(text).expect("a job");
    assert_eq!(spec.command, ["--epochs", "3"]);
    let group = spec.containers.expect("containers");
    let read = mete_proto::convert::whole(|faults| {
        mete_proto::convert::read_group(group, mete_proto::convert::At::ROOT, faults)
    });
    let group = read.expect("no faults");
    let names: Vec<&str> = group.all().map(|one| one.name.as_str()).collect();
    assert_eq!(names, ["init-1", "main", "metrics"]);
    assert_eq!(group.containers[0].mounts[0].target, "/in");
    assert!(group.containers[0].mounts[0].read_only);
    assert_eq!(group.containers[1].memory, Bytes(64 << 20));
    assert_eq!(group.network, mete_sdk::model::container::GroupNetwork::Own);
}

#[test]
fn unsupported_keys_are_named() {
    for (text, key) in [
        ("[limits]\nstop_time = \"30s\"\n", "limits.stop_time"),
        ("[logs]\nkeep = \"7d\"\n", "logs.keep"),
    ] {
        let error = read_text(text).expect_err(text);
        assert_eq!(error.code, Code::Unsupported);
        assert!(error.message.contains(key), "{error}");
    }
    assert!(read_text("[task]\ngang = false\n").is_ok());
}

#[test]
fn endless_file_is_rejected() {
    let error = read(Path::new("/dev/zero")).expect_err("no job file");
    assert!(error.message.contains("is larger than 256 KiB"), "{error}");
}

#[test]
fn byte_order_marks() {
    let spec = read_text("\u{feff}name = \"x\"\n[run]\ncommand = [\"true\"]\n");
    assert_eq!(spec.expect("a job").name, "x");
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("job.toml");
    let wide: Vec<u8> = "\u{feff}name = 'x'\nrun.command = ['true']"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    std::fs::write(&path, wide).expect("written");
    assert_eq!(read(&path).expect("a job").name, "x");
}

#[test]
fn reads_scheduling_rules() {
    let text = r#"
[run]
command = ["true"]
[when]
dependency = "afterok:prep-3"
begin = "2026-07-01T08:00:00Z"
hold = true
[ends]
signal = "USR1@2m"
success_codes = [3]
no_requeue = true
[files]
out = "%x-%j.out"
append = true
[places]
constraint = ["gpu=a100", "dev/gpu:memory_gib>=40"]
"#;
    let spec = read_text(text).expect("a job");
    let conditions = spec.conditions.expect("conditions");
    assert_eq!(conditions.dependency, "afterok:prep-3");
    assert_eq!(
        (conditions.begin_ms, conditions.held),
        (1_782_892_800_000, true)
    );
    let warning = spec.warning.expect("a warning");
    assert_eq!((warning.signal, warning.before_ms), (10, 120_000));
    let ends = spec.ends.expect("ends");
    assert_eq!((ends.success_codes, ends.no_requeue), (vec![3], true));
    assert!(spec.files.expect("files").append);
    let constraints = spec.constraints.expect("constraints");
    assert_eq!((constraints.nodes.len(), constraints.devices.len()), (1, 1));
    let error = read_text("[when]\nbegin = \"soon\"\n").expect_err("no time");
    assert!(error.message.contains("line 2"), "{error}");
    assert!(error.to_string().contains("now+2h"), "{error}");
}
