//! Reading SWF and CSV files.

use mete_model::Span;
use mete_replay::trace::{Options, Processor, RoleBy, Trace};

use crate::{read, trace};

const SWF: &str = "; Version: 2.2\n\
    1 160 5 300 2 -1 -1 -1 200 -1 1 9 3 -1 -1 1 -1 -1\n\
    2 150 5 -1 4 -1 -1 4 200 -1 -1 7 1 -1 -1 1 -1 -1\n\
    3 100 5 0 4 99.5 -1 16 -1 -1 1 7 1 -1 -1 1 -1 -1\n";

const CSV: &str = "submit,runtime,user,gpus,gpu_model,one_rack\n0,3600,u1,8,a100,true\n";

fn roles(trace: &Trace) -> Vec<&str> {
    trace.jobs.iter().map(|job| job.role.as_str()).collect()
}

#[test]
fn swf_columns() {
    let trace = trace(SWF);
    let jobs = trace
        .jobs
        .iter()
        .map(|it| (it.submitted.0, it.runtime.0, it.time_limit, it.size.cpu.0));
    assert_eq!(
        jobs.collect::<Vec<_>>(),
        [
            (0, 1000, None, 16_000),
            (60_000, 300_000, Some(Span(200_000)), 2000)
        ]
    );
    assert_eq!(roles(&trace), ["user-7", "user-9"]);
    assert_eq!(trace.skipped, [("no run time", 1)].into());
}

#[test]
fn swf_options() {
    let map = [("3", "lab/physics"), ("4", "other")].map(|(a, b)| (a.to_owned(), b.to_owned()));
    let options = Options {
        processor: Processor::Gpu,
        role_by: RoleBy::Group,
        map: map.into(),
        ..Options::default()
    };
    let trace = read(SWF, &options).expect("a trace");
    assert_eq!(roles(&trace), ["group-1", "lab/physics"]);
    assert_eq!(
        trace.jobs[0].size.gpus.as_ref().map(|it| it.1),
        Some(16_000)
    );
    assert_eq!(trace.warnings, ["--map 4 matches no job"]);
}

#[test]
fn ordinary_spellings() {
    for (clean, separator) in [(SWF, ' '), (CSV, ',')] {
        for text in [
            format!("\u{feff}{clean}"),
            clean.replace('\n', "\r\n"),
            clean.replace('\n', "\r"),
            format!("\n{}", clean.replace('\n', " \n\n")),
            clean.replace(separator, "\t"),
        ] {
            assert_eq!(trace(&text), trace(clean), "{text:?}");
        }
    }
    let spreadsheet = "GPU Model;User;Submit;Runtime;GPUs;One-Rack\nA100;\"u1\";1.7e9;1h;8.0;TRUE";
    assert_eq!(trace(spreadsheet), trace(CSV));
}

#[test]
fn unknown_column_warns() {
    let warnings = trace("submit,runtime,gpu\n0,1,8").warnings.concat();
    assert!(
        warnings.contains("'gpu' is ignored") && warnings.contains("gpus"),
        "{warnings}"
    );
}

#[test]
fn bad_input() {
    for (text, expected) in [
        ("", "no column 'submit'"),
        ("; nothing", "no job that ran"),
        ("; head\n1 2 3", "line 2: 3 numbers"),
        ("submit,runtime\n\n0,-5", "line 3: runtime '-5'"),
        ("submit,runtime\nNaN,5", "line 2: submit 'NaN'"),
        ("submit,runtime\n1e30,5", "line 2: submit '1e30'"),
        ("submit,runtime,gpus\n0,5,1.5", "whole number of GPUs"),
        ("submit,runtime,gpus,tasks\n0,5,8,3", "whole number of GPUs"),
        ("submit,runtime,tasks\n0,5,0", "tasks must be"),
        ("submit,runtime,array\n0,5,0", "array must be"),
        ("submit,runtime,array,tasks\n0,5,2,2", "tasks must be 1"),
        ("submit,runtime,array\n0,5,2000001", "more than 2000000"),
        ("submit,runtime,memory\n0,5,64", "the unit is missing"),
        ("submit,runtime,user\n0,5,Ann Lee", "--map"),
        ("s\0u\0", "binary"),
    ] {
        let error = read(text, &Options::default()).expect_err(text).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn huge_file_is_refused() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    file.as_file().set_len(3 << 30).expect("a sparse file");
    let table = mete_replay::table::read(file.path(), &["name"], |_| Ok(()));
    for error in [
        Trace::read(file.path(), &Options::default()).err(),
        Trace::read_swf(file.path()).err(),
        table.err(),
    ] {
        assert!(error.expect("refused").message.contains("is larger than"));
    }
}
