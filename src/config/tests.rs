//! Tests that each settings table round-trips through its default file, that the layers have the
//! right precedence, and that errors name their origin.

use std::collections::BTreeMap;
use std::path::Path;

use super::agent::Agent;
use super::batch::Batch;
use super::flags::Flags;
use super::master::Master;
use super::service::Service;
use super::sources::{Origin, Resolved};
use super::{DAEMONS, Daemon, Form, Setting, file};

/// The default file with its keys uncommented; keys without a default only if `also_unset`.
fn uncommented<S: Daemon>(also_unset: bool) -> String {
    let mut defaults = S::default();
    let settings = S::settings();
    let printed = file::default::<S>();
    let mut table = "";
    let lines = printed.lines().map(|line| {
        if let Some(name) = line.strip_prefix('[') {
            table = name.trim_end_matches(']');
        }
        let named = line
            .strip_prefix("# ")
            .and_then(|line| line.split_once(" = "));
        let key = match (named, table) {
            (Some((key, _)), "") => key.to_owned(),
            (Some((key, _)), table) => format!("{table}.{key}"),
            (None, _) => return line,
        };
        let setting = settings.iter().find(|setting| setting.key == key);
        let is_wanted =
            setting.is_some_and(|setting| also_unset || setting.shown(&mut defaults).is_some());
        if is_wanted { &line[2..] } else { line }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Another value than the default.
fn other<S: Daemon>(setting: &Setting<S>) -> Vec<String> {
    let now = setting.shown(&mut S::default());
    let (min, max) = setting.range.clone().unwrap_or_default();
    let one = |text: &str| vec![text.to_owned()];
    match (&now, setting.form) {
        (Some(now), Form::Switch) => one(if now.concat() == "true" {
            "false"
        } else {
            "true"
        }),
        (Some(now), _) if setting.range.is_some() => {
            one(if now.concat() == min { &max } else { &min })
        }
        (Some(now), Form::One) if now.concat().parse::<std::net::SocketAddr>().is_ok() => {
            one("127.0.0.1:1")
        }
        (Some(_), Form::One) => {
            let tries = [
                "/other",
                "oldest",
                "host",
                "spill",
                "fail",
                "stop-first",
                "7",
                "7MiB",
                "off",
                "kubelet",
                "tmp",
                "never",
            ];
            let taken = |text: &&&str| {
                let mut settings = S::default();
                setting.take(&mut settings, &one(text)).is_ok()
                    && setting.shown(&mut settings) != now
            };
            one(tries.iter().find(taken).expect(setting.key))
        }
        (Some(_), Form::Many) if matches!(setting.key, "devices.common" | "devices.with_gpus") => {
            one("/dev/other")
        }
        (Some(_), Form::Many | Form::Pairs) => one("other"),
        (None, _) => setting.example.clone(),
    }
}

fn line_of<S: Daemon>(setting: &Setting<S>, value: &[String]) -> String {
    let (table, key) = setting.key.rsplit_once('.').unwrap_or(("", setting.key));
    let line = format!("{key} = {}\n", file::written(setting.form, value));
    if table.is_empty() {
        line
    } else {
        format!("[{table}]\n{line}")
    }
}

fn check_round_trip<S: Daemon>() {
    let defaults = format!("{:?}", S::default());
    for text in [file::default::<S>(), uncommented::<S>(false)] {
        let mut read = S::default();
        let (_, errors) = file::read(&text, &mut read);
        assert_eq!(errors, Vec::<String>::new(), "{text}");
        assert_eq!(format!("{read:?}"), defaults, "{text}");
    }
    let all = uncommented::<S>(true);
    let (lines, errors) = file::read(&all, &mut S::default());
    assert_eq!(errors, Vec::<String>::new(), "{all}");
    assert_eq!(
        lines.len(),
        S::settings().len(),
        "every key stands in the file"
    );

    for setting in S::settings() {
        let key = setting.key;
        let value = other(&setting);
        let mut read = S::default();
        let (lines, errors) = file::read(&line_of(&setting, &value), &mut read);
        assert_eq!((lines.len(), errors), (1, Vec::new()), "{key}");
        assert_ne!(format!("{read:?}"), defaults, "{key} changes nothing");
        assert_eq!(setting.shown(&mut read), Some(value), "{key}");
    }
}

#[test]
fn default_files_round_trip() {
    check_round_trip::<Master>();
    check_round_trip::<Agent>();
    check_round_trip::<Batch>();
    check_round_trip::<Service>();
}

#[test]
fn variables_do_not_collide() {
    // Variables that are set for tasks, or that this binary reads for other purposes.
    let others = [
        "RUN",
        "TASK",
        "ATTEMPT",
        "FRAMEWORK",
        "ROLE",
        "CPU_MILLI",
        "MEMORY_BYTES",
        "CORES",
        "DEVICES",
        "INDEX",
        "JOB",
        "LOG",
        "CONFIG",
        "CONTEXT",
        "MASTER",
        "ALL",
    ];
    for variable in super::variables() {
        let taken = others
            .iter()
            .find(|other| variable == format!("METE_{other}"));
        assert_eq!(taken, None, "{variable}");
    }
}

fn gather(
    file: &str,
    variables: &[(&str, &str)],
    flags: &[&str],
) -> Result<Resolved<Master>, String> {
    let variables: BTreeMap<String, String> = variables
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect();
    let command = <Flags<Master> as clap::Args>::augment_args(clap::Command::new("m"));
    let words = std::iter::once("m").chain(flags.iter().copied());
    let matches = command.try_get_matches_from(words).expect("good flags");
    let flags = <Flags<Master> as clap::FromArgMatches>::from_arg_matches(&matches);
    let path = Path::new("m.toml");
    Resolved::gather(Some((path, file)), &variables, &flags.expect("flags"))
        .map_err(|errors| errors.join("\n"))
}

#[test]
fn flags_override_environment_and_file() {
    let file = "listen = \"127.0.0.1:1\"\nadvertise = \"a:1\"\n[raft]\nheartbeat_ticks = 4\n";
    let variables = [
        ("METE_LISTEN", "127.0.0.1:2"),
        ("METE_RAFT__HEARTBEAT_TICKS", "3"),
    ];
    let mut resolved = gather(file, &variables, &["--listen", "127.0.0.1:3"]).expect("good");
    assert_eq!(resolved.settings.listen, "127.0.0.1:3");
    assert_eq!(resolved.settings.config().advertise, "a:1");
    assert_eq!(resolved.settings.config().replica.timers.heartbeat_ticks, 3);
    let origins = std::mem::take(&mut resolved.origins);
    let origins: Vec<String> = origins.values().map(Origin::to_string).collect();
    assert_eq!(
        origins,
        [
            "file, m.toml, line 2",
            "flag, --listen",
            "environment, METE_RAFT__HEARTBEAT_TICKS"
        ]
    );
}

#[test]
fn reports_all_errors_with_origins() {
    let file = "listne = \"x\"\n[offers]\nlifetime = \"31s\"\n[raft]\ntick = [1]\n\
                [history]\nage = \"1d\"\n";
    let errors = gather(file, &[("METE_CALLS__QUEUE", "0")], &[]).expect_err("wrong");
    let lines: Vec<&str> = errors.lines().collect();
    for (origin, expected) in [
        ("m.toml, line 1", "did you mean 'listen'?"),
        ("m.toml, line 3", "between 1s and 30s"),
        ("m.toml, line 5", "one value"),
        ("m.toml, line 7", "7d on every master"),
        ("METE_CALLS__QUEUE", "between 1 and 1048576"),
    ] {
        let found = lines.iter().find(|line| line.starts_with(origin));
        assert!(
            found.is_some_and(|line| line.contains(expected)),
            "{origin}: {errors}"
        );
    }
    assert_eq!(lines.len(), 5, "{errors}");
}

/// All mistakes of a file, as `mete config validate` finds them.
fn mistakes(daemon: &str, file: &str) -> Vec<String> {
    let known = DAEMONS.iter().find(|known| known.name == daemon);
    (known.expect("a daemon").mistakes)(file)
}

/// A daemon, its file, and what is wrong with it.
const REFUSED: [(&str, &str, &str); 14] = [
    (
        "batch",
        "[framework]\nname = \"\"\n",
        "line 2: framework.name: must be 1 to 128",
    ),
    (
        "batch",
        "[framework]\nname = \"x y\"\n",
        "without white space",
    ),
    (
        "service",
        "[framework]\nname = \"x y\"\n",
        "without white space",
    ),
    (
        "service",
        "[framework]\nrole = \"a//b\"\n",
        "line 2: framework.role: ",
    ),
    (
        "batch",
        "[framework]\nroles = [\"a b\"]\n",
        "line 2: framework.roles: ",
    ),
    (
        "batch",
        "[framework]\nroles = []\n",
        "line 2: framework.roles: at least one",
    ),
    (
        "batch",
        "[framework]\nroles = [\"a\", \"b\", \"a\"]\n",
        "line 2: framework.roles: role a is named twice",
    ),
    (
        "service",
        "[task]\nstop_if_silent = \"5m\"\nreplace_after = \"1m\"\n",
        "line 3: task.replace_after: is 1m, shorter than stop_if_silent of 5m",
    ),
    (
        "service",
        "[task]\nstop_if_silent = \"1s\"\n",
        "line 2: task.stop_if_silent: is 1s",
    ),
    (
        "agent",
        "[node]\ndevices = [\"a=1\", \"b=1\"]\n",
        "line 2: node.devices: device id '1'",
    ),
    (
        "agent",
        "[node]\nlabels = { a = \"1\", a = \"2\" }\n",
        "line 2: duplicate key",
    ),
    (
        "master",
        "listen = \"0.0.0.0:1\"\n",
        "line 1: listen: 0.0.0.0:1 is not loopback",
    ),
    (
        "agent",
        "listen = \"0.0.0.0:1\"\n",
        "insecure = true permits it",
    ),
    (
        "batch",
        "listen = \"0.0.0.0:1\"\n",
        "insecure = true permits it",
    ),
];

#[test]
fn validation_matches_startup() {
    for (daemon, file, expected) in REFUSED {
        let errors = mistakes(daemon, file);
        assert!(
            matches!(&errors[..], [only] if only.contains(expected)),
            "{expected}: {errors:?}"
        );
    }
    let open = "listen = \"0.0.0.0:1\"\ninsecure = true\n";
    assert_eq!(mistakes("master", open), Vec::<String>::new());
}

#[test]
fn conflicts_name_their_origin() {
    let file = "[liveness]\nsilence = \"2s\"\n";
    let errors = gather(file, &[], &[]).expect_err("a beacon comes every 3 s");
    assert!(errors.contains("liveness.silence"), "{errors}");
    assert!(errors.contains("m.toml, line 2"), "{errors}");
    let errors = gather("[raft]\nheartbeat_ticks = 20\n", &[], &[]).expect_err("too slow");
    assert!(errors.contains("raft.heartbeat_ticks"), "{errors}");
    let errors = mistakes("master", file);
    assert!(
        errors[0].starts_with("line 2: liveness.silence"),
        "{errors:?}"
    );
}

#[test]
fn reports_unusable_hooks() {
    let text = |program: &str| format!("[hooks]\nprolog = '{program}'\n");
    for program in ["/bin/sh ", "/bin/sh -x", "/etc/mete/prolog.d/*"] {
        let errors = mistakes("agent", &text(program)).concat();
        assert!(errors.contains("without arguments"), "{program}: {errors}");
    }
    for (program, count) in [("/bin/sh", 0), ("/bin", 1), ("/nonexistent/prolog", 1)] {
        assert_eq!(mistakes("agent", &text(program)), Vec::<String>::new());
        assert_eq!(file::warnings::<Agent>(&text(program)).len(), count);
    }
}
