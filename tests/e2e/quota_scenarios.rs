//! The worked numbers of the quota, as the files that people begin with.
//!
//! Each file says what it expects, and `mete quota simulate` fails where it is not so.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use crate::support::Site;

fn scenarios() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/operate/scenarios")
}

#[test]
fn every_scenario_ends_as_it_says() {
    let site = Site::new();
    let files = std::fs::read_dir(scenarios()).expect("the scenarios");
    let files: BTreeSet<PathBuf> = files.flatten().map(|file| file.path()).collect();
    assert!(files.len() >= 35, "there are {} scenarios", files.len());
    let mut wrong = Vec::new();
    for path in files {
        let answer = site.mete(&["quota", "simulate", &path.to_string_lossy()]);
        if answer.code != 0 {
            wrong.push(format!("{}: {}", path.display(), answer.stderr));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_mistake_of_a_scenario_is_named_with_its_place_and_what_would_be_right() {
    let site = Site::new();
    let path = site.path("wrong.toml");
    let text = "[nodes.n]\ncpu = 4\n[roles.ml]\nguarantee = { cpu = \"many\" }\n\
                [claims.train]\nrole = \"lm\"\ncpus = 1\n[[then]]\nat = \"soon\"\n\
                finish = { trian = 1 }\n[then.expect]\ntarget = { ml = 3 }\n";
    std::fs::write(&path, text).expect("written");

    let refused = site.mete(&["quota", "simulate", &path.to_string_lossy()]);

    refused.refused(2, "USAGE").says("6 mistakes");
    refused.says("line 2, column 1: unknown key 'cpu'; did you mean 'cpus'?");
    refused.says("line 4, column 13: guarantee: cpu=many is no amount: it has the form");
    refused.says("line 6, column 8: role: there is no role 'lm'; did you mean 'ml'?");
    refused.says("line 9, column 6: at: ");
    refused.says("line 10, column 10: finish: there is no claim 'trian'; did you mean 'train'?");
    refused.says("line 12, column 10: target: it is a table of amounts");
}
