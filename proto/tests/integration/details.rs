//! The details of tasks and statuses on the wire, and the forms in which earlier releases stored them.

use mete_model::task::{
    ClaimedDevice, DnsPolicy, ExecFailure, GpuUsage, Redirect, TaskFile, Trust,
};
use mete_model::{StatusDetails, TaskSpec};
use mete_proto::convert::{
    At, migrate, read_submitted_spec, whole, write_spec, write_status_details,
};
use mete_proto::types::v1 as wire;

fn example() -> TaskSpec {
    let (mut spec, text) = (TaskSpec::default(), |text: &str| Some(text.to_owned()));
    spec.exec.script = Some(TaskFile::new("job", b"echo caf\xe9"));
    spec.exec.files = vec![TaskFile::new("hosts", "n1")];
    (spec.adopted, spec.trust) = (true, Some(Trust::NamedUser));
    let pod = &mut spec.pod;
    (pod.name, pod.namespace, pod.uid) = (text("web"), text("shop"), text("1f"));
    pod.dns = Some(DnsPolicy::Node);
    pod.annotations = [("kubernetes.io/egress-bandwidth".into(), "1M".into())].into();
    let device = ClaimedDevice::new("c1".into(), "gpu".into(), "gpu-0".into());
    pod.devices = [("g0".parse().expect("an id"), device)].into();
    spec
}

fn read(spec: wire::TaskSpec) -> Result<TaskSpec, String> {
    whole(|faults| read_submitted_spec(spec, At::root("spec"), faults)).map_err(|it| it.to_string())
}

fn with_command(text: &str) -> wire::TaskSpec {
    wire::TaskSpec {
        command: text.split(' ').map(str::to_owned).collect(),
        ..wire::TaskSpec::default()
    }
}

#[test]
fn each_value_is_written_once() {
    let written = write_spec(&example());
    assert!(written.command.is_empty() && written.labels.is_empty() && written.fake.is_none());
    assert_eq!(read(written), Ok(example()));
}

#[test]
fn umask_and_user_set_a_variable_and_a_label() {
    let mut spec = with_command("true");
    let details = spec.details.get_or_insert_default();
    (details.umask, details.accounting_user) = (Some(0o27), Some("u1".to_owned()));
    let spec = read(spec).expect("valid");
    assert_eq!(spec.environment["METE_UMASK"], "0027");
    assert_eq!(spec.submitter(), Some("u1"));
}

#[test]
fn stored_argv_becomes_exec() {
    let argv = "mete:exec --mete -- --script --script -- --file a -- --path A a --slurm --stderr \
                --append -- -- --stdout";
    let spec = read(with_command(argv)).expect("valid");
    let exec = &spec.exec;
    assert_eq!(spec.command, ["--", "--stdout"]);
    assert_eq!(exec.mete, ["--"]);
    assert_eq!(exec.script, Some(TaskFile::new("--script", "--")));
    assert_eq!(exec.files, [TaskFile::new("a", "--")]);
    assert!(exec.slurm && exec.paths["A"] == "a");
    assert_eq!(exec.redirect, Redirect::new(false, true, true));
}

#[test]
fn other_commands_are_unchanged() {
    for text in [
        "echo --stdout --",
        "mete:exec --new --",
        "mete:exec --file ../a x --",
        "mete:exec --script .. x --",
        "mete:exec --file a",
    ] {
        let spec = read(with_command(text)).expect("valid");
        assert!(spec.exec.is_empty() && spec.command.join(" ") == text);
    }
}

#[test]
fn only_the_stored_wording_is_read() {
    let read = |message| {
        migrate::status_details(None, "", message)
            .gpu_usage
            .map(|it| *it)
    };
    assert_eq!(
        read("exit 3; GPU peak 90% (mean 0%), memory peak 7 (mean 5) of 80 MiB"),
        Some(GpuUsage::new(Some((90, 0)), (7, 5), 80))
    );
    assert_eq!(read("GPU memory peak 7 (mean 5) of 8…"), None);
    assert_eq!(read(""), None);
}

#[test]
fn fields_override_wording() {
    let message = "execve: No such file; GPU memory peak 7 (mean 5) of 80 MiB";
    let details = |failure, peak| {
        let mut details = StatusDetails::default();
        details.exec_failure = Some(failure);
        details.gpu_usage = Some(Box::new(GpuUsage::new(None, (peak, 5), 80)));
        details
    };
    let read = |given| {
        migrate::status_details(
            write_status_details(given).as_deref(),
            "EXEC_FAILED",
            message,
        )
    };
    let (none, given) = (StatusDetails::default(), details(ExecFailure::Setup, 9));
    assert_eq!(read(&none), details(ExecFailure::NotFound, 7));
    assert_eq!(read(&given), given);
}

#[test]
fn scripts_are_validated() {
    let with_script = |name: &str, text: &str| {
        let mut spec = wire::TaskSpec::default();
        let exec = spec
            .details
            .get_or_insert_default()
            .exec
            .get_or_insert_default();
        exec.script = Some(wire::TaskFile {
            name: name.into(),
            text: text.into(),
            ..wire::TaskFile::default()
        });
        read(spec)
    };
    with_script("job", "true").expect("needs no command");
    for (name, text, fault) in [
        ("../job", "true", "not a file name"),
        ("job", "a\0", "NUL"),
        ("job", &"a".repeat(1 << 20), "the maximum"),
    ] {
        let error = with_script(name, text).expect_err(fault);
        assert!(error.contains(fault), "{error}");
    }
}

#[test]
fn io_is_kept_and_validated() {
    let mut spec = example();
    let io = &mut spec.io;
    (io.weight, io.read_bps, io.write_bps) = (1000, 1 << 20, 2 << 20);
    (io.read_iops, io.write_iops) = (10, 20);
    let io = *io;
    assert_eq!(read(write_spec(&spec)).map(|it| it.io), Ok(io));
    spec.io.weight = 1001;
    let error = read(write_spec(&spec)).expect_err("too high");
    assert!(
        error.contains("spec.details.io") && error.contains("1 to 1000"),
        "{error}"
    );
}
