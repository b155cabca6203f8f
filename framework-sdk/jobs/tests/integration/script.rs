//! Tests of scripts with `#BATCH` lines.

use std::path::Path;

use mete_jobs::submit::Outcome;
use mete_jobs::submit::script::*;
use mete_proto::batch::v1::JobSpec;
use mete_sdk::model::Code;

use crate::SUBMITTER;

fn read_text(text: &str) -> Outcome<JobSpec> {
    read(Path::new("/srv/run-it.sh"), text.as_bytes(), SUBMITTER)
}

#[test]
fn directives_set_flags() {
    let text = "#!/bin/bash\n# a comment\n#BATCH --cpus 2 --memory 1GiB # enough\n\
                    #BATCH --env 'A=b c' --array 0-9%3\n#BATCHES are no lines of ours\necho\n";
    let spec = read_text(text).expect("a job");
    let shape = spec.shape.expect("a shape");
    assert_eq!((shape.cpu_milli, shape.memory_bytes), (2000, 1 << 30));
    assert_eq!(spec.environment["A"], "b c");
    assert_eq!(
        (spec.array.as_str(), spec.name.as_str()),
        ("0-9%3", "run-it")
    );
    assert_eq!(
        (spec.command, &*spec.script),
        (vec!["run-it.sh".to_owned()], text.as_bytes())
    );
}

#[test]
fn directives_set_partition_and_qos() {
    let spec = read_text("#!/bin/sh\n#BATCH --partition 'a, b' --qos long\n").expect("a job");
    assert_eq!((&*spec.partition, &*spec.qos), ("a,b", "long"));
    read_text("#!/bin/sh\n#BATCH --partition a,,b\n").expect_err("an empty name");
}

#[test]
fn script_may_have_any_encoding() {
    let bytes = b"#!/bin/sh\n#BATCH --cpus 2 # caf\xe9\necho caf\xe9\n";
    let spec = read(Path::new("job"), bytes, SUBMITTER).expect("a job");
    assert_eq!(*spec.script, *bytes);
}

#[test]
fn keeps_full_script_name() {
    let spec = read(Path::new("d/训练.sh"), b"#!/bin/sh\ntrue\n", SUBMITTER).expect("a job");
    assert_eq!((&*spec.name, &*spec.full_name), ("job", "训练"));
}

#[test]
fn errors_name_the_line() {
    for (text, line, what) in [
        ("#!/bin/sh\n#BATCH --cpu 2\n", "line 2", "--cpu"),
        ("#!/bin/sh\r\necho\r\n", "line 1", "CR LF"),
        ("#!/bin/sh\n\n#BATCH --env 'A=1\n", "line 3", "not closed"),
        (
            "#!/bin/sh\necho\n#BATCH --cpus 2\n",
            "line 3",
            "before the first command",
        ),
        ("#!/bin/sh\n#BATCH -f x\n", "line 2", "cannot use --file"),
    ] {
        let error = read_text(text).expect_err(text);
        let (message, code) = (&error.message, error.code);
        assert!(
            message.contains(line) && message.contains(what),
            "{message}"
        );
        assert_eq!(code, Code::Usage, "{message}");
    }
}
