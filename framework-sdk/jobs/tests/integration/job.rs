//! Tests of building a job from flags.

use mete_common::values::DeviceCount;
use mete_jobs::submit::flags::{JobFlags, Needs};
use mete_jobs::submit::job::*;
use mete_proto::types::v1::DeviceWant;
use mete_sdk::model::Code;

use crate::SUBMITTER;

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn missing_command_suggests_syntax() {
    let error = spec(&JobFlags::default(), None, Vec::new(), SUBMITTER).expect_err("no command");
    assert_eq!(error.code, Code::Usage);
    assert_eq!(error.next[0].0, "mete run echo hello");
}

#[test]
fn default_name_and_cpus() {
    let spec = spec(
        &JobFlags::default(),
        None,
        words("/usr/bin/my+tool -x"),
        SUBMITTER,
    )
    .expect("a job");
    assert_eq!((&*spec.name, spec.default_cpus), ("my-tool", true));
    assert_eq!(spec.shape.expect("a shape").cpu_milli, 500);
    assert_eq!(spec.command, words("/usr/bin/my+tool -x"));
    assert!(!spec.working_directory.is_empty());
}

#[test]
fn container_inherits_no_context() {
    let flags = JobFlags {
        image: Some("registry.example:5000/tools/my_tool:1.2".to_owned()),
        ..JobFlags::default()
    };
    let spec = spec(&flags, None, Vec::new(), SUBMITTER).expect("the image has a command");
    assert_eq!(spec.name, "my_tool");
    assert!(spec.environment.is_empty(), "{:?}", spec.environment);
    assert!(spec.working_directory.is_empty());
}

#[test]
fn flags_override_file() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("job.toml");
    let text = "name = \"a\"\n[run]\ncommand = [\"x\"]\nenv = { A = \"1\", B = \"1\" }\n\
                [task]\ncpus = 4\ngpus = 2\n";
    std::fs::write(&path, text).expect("written");
    let flags = JobFlags {
        name: Some("b".to_owned()),
        needs: Needs {
            cores: Some(2),
            gpus: Some(DeviceCount {
                class: "gpu/t4".to_owned(),
                milli: 500,
            }),
            environment: vec![("B".to_owned(), "2".to_owned())],
            ..Needs::default()
        },
        ..JobFlags::default()
    };
    let spec = spec(&flags, Some(&path), Vec::new(), SUBMITTER).expect("a job");
    let shape = spec.shape.expect("a shape");
    assert_eq!(
        (spec.name.as_str(), shape.cpu_milli, shape.cores),
        ("b", 0, 2)
    );
    let gpu = DeviceWant {
        class: "gpu/t4".to_owned(),
        count: 1,
        milli: 500,
    };
    assert_eq!((shape.devices, spec.default_cpus), (vec![gpu], false));
    assert_eq!(spec.environment["A"], "1");
    assert_eq!(spec.environment["B"], "2");
}

#[test]
fn script_in_utf_16_is_named() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let wide = "\u{feff}#!/bin/sh\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes);
    std::fs::write(&file, Vec::from_iter(wide)).expect("written");
    let path = file.path().to_owned();
    let error = spec(&JobFlags::default(), Some(&path), Vec::new(), SUBMITTER).expect_err("UTF-16");
    assert!(error.message.contains("UTF-16"), "{error}");
}
