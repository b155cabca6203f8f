//! The helper binary of the runtime tests: the shim as `mete __shim` runs it, and a small agent
//! that tests can kill.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use mete_agent::cgroup::{Isolation, PartLimits};
use mete_agent::config::Config;
use mete_agent::cri::{CriConfig, CriRuntime, Socket};
use mete_agent::device::Plugins;
use mete_agent::driver::AgentState;
use mete_agent::runtime::contact::ContactFile;
use mete_agent::runtime::process::{ProcessConfig, ProcessRuntime};
use mete_agent::runtime::{FoundState, Launch, RunName, Runtime, RuntimeEvent};
use mete_model::container::Mount;
use mete_model::{Container, ContainerGroup};
use mete_proto::dial::TcpDial;

/// The image in the tests' container runtimes.
const IMAGE: &str = "mete.test/busybox:1";

fn main() {
    let mut arguments = std::env::args_os().skip(1);
    let verb = arguments.next().unwrap_or_default();
    if verb == "__shim" {
        std::process::exit(mete_agent::subprocess::main(arguments));
    }
    let texts: Vec<String> = arguments
        .map(|text| text.to_string_lossy().into_owned())
        .collect();
    if verb == "touch-pages" {
        let count = texts.first().and_then(|text| text.parse().ok());
        return touch_pages(count.unwrap_or(0));
    }
    if verb == "answer" {
        return answer();
    }
    if verb == "node" {
        return node(&texts);
    }
    if verb == "containers" {
        return containers(&texts);
    }
    let [directory, cgroup_agent, boot_id, scripts @ ..] = texts.as_slice() else {
        std::process::exit(2)
    };
    agent(directory.into(), cgroup_agent, boot_id, scripts);
}

/// A whole agent with its state below a directory, for the leader at an address, and with a
/// container runtime if its socket is named.
fn node(texts: &[String]) {
    let [home, leader, socket @ ..] = texts else {
        std::process::exit(2)
    };
    let home = PathBuf::from(home);
    let tokio = tokio::runtime::Runtime::new().expect("threads can be made");
    let ended = tokio.block_on(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
        let listener = listener.expect("a free port");
        let dial = Arc::new(TcpDial::default());
        let mut config = Config::new(vec![leader.clone()], dial, home.join("state"));
        config.node_name = Some("killed".to_owned());
        config.run_directory = Some(home.join("run"));
        config.reserved_cpus = Some(BTreeSet::new());
        config.node_address = listener.local_addr().expect("it listens").to_string();
        let socket = socket.first().map(PathBuf::from);
        config.containers = socket.map_or(Socket::Off, Socket::At);
        config.device_settings.plugins = Plugins::At(home.join("device-plugins"));
        let program = std::env::current_exe().expect("this program");
        config.shim = Some((program, vec!["__shim".into()]));
        let changes = tokio::sync::watch::Sender::new(AgentState::default());
        Box::pin(mete_agent::host::run(
            config,
            Some(listener),
            changes,
            std::future::pending(),
        ))
        .await
    });
    if let Err(error) = ended {
        eprintln!("{error}");
        std::process::exit(1);
    }
}

/// Adopts the existing containers and starts more, numbered ones. Records how each ended, then
/// forgets it.
fn containers(texts: &[String]) {
    let [directory, socket, agent, first, count] = texts else {
        std::process::exit(2)
    };
    let directory = PathBuf::from(directory);
    let number = |text: &String| text.parse::<usize>().expect("a number");
    let (first, count) = (number(first), number(count));
    let tokio = tokio::runtime::Runtime::new().expect("threads can be made");
    let isolation = Isolation::probe("/proc".as_ref(), None, agent, PartLimits::default());
    let (sender, mut events) = tokio::sync::mpsc::channel(64);
    let config = CriConfig {
        files: mete_agent::cri::NodeFiles::default(),
        drivers: mete_agent::device::Drivers::default(),
        run_directory: directory.join("runs"),
        boot_id: "boot".to_owned(),
        agent: agent.clone(),
        socket: Some(socket.into()),
        shim: ("/proc/self/exe".into(), vec!["__shim".into()]),
        contact: ContactFile::below(&directory, "boot".to_owned()),
    };
    let handle = tokio.handle().clone();
    let runtime = CriRuntime::new(config, Arc::new(isolation), sender, handle);
    let runtime = runtime.expect("a directory for runs");
    for found in runtime.list().expect("readable") {
        match found.state {
            FoundState::NeverStarted => runtime.forget(&found.run),
            FoundState::Alive | FoundState::Ended(_) | FoundState::Lost(_) => {
                runtime.adopt(&found.run);
            }
        }
    }
    for number in first..first + count {
        let work = directory.join("work").to_string_lossy().into_owned();
        let code = number % 100;
        let script = format!("echo ran >> /own/{number}; sleep 0.{code:02}; exit {code}");
        let mut launch = launch(&directory, number, "");
        launch.containers = Some(Arc::new(ContainerGroup::single(Container {
            name: "main".to_owned(),
            image: IMAGE.to_owned(),
            command: ["sh", "-c", &script].map(str::to_owned).to_vec(),
            mounts: vec![Mount {
                source: work,
                target: "/own".to_owned(),
                read_only: false,
                ..Mount::default()
            }],
            ..Container::default()
        })));
        runtime.prepare(launch);
    }
    tokio.block_on(async {
        while let Some(event) = events.recv().await {
            if let RuntimeEvent::Ended { run, ended } = event {
                let ends = directory.join("ends");
                let file = std::fs::File::options()
                    .append(true)
                    .create(true)
                    .open(ends);
                let line = format!("{run} {:?}\n", ended.ending);
                let written =
                    std::io::Write::write_all(&mut file.expect("a file"), line.as_bytes());
                written.expect("room");
                runtime.forget(&run);
            }
        }
    });
}

/// Prints its port, answers one client after that has finished sending, and keeps running.
fn answer() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let port = listener.local_addr().expect("it listens").port();
    let printed = std::io::Write::write_fmt(&mut std::io::stdout(), format_args!("{port}\n"));
    printed.expect("a log");
    let (mut caller, _) = listener.accept().expect("a caller");
    drop(listener);
    let text = std::io::read_to_string(&mut caller).expect("text");
    let answered = std::io::Write::write_fmt(&mut caller, format_args!("{text} yourself"));
    answered.expect("it listens");
    drop(caller);
    std::thread::sleep(std::time::Duration::from_secs(4711));
}

/// Maps huge pages of 2 MiB without reserving them, and touches each.
#[expect(unsafe_code, reason = "no safe way to map huge pages")]
fn touch_pages(count: usize) {
    const SIZE: usize = 2 << 20;
    let flags = libc::MAP_PRIVATE
        | libc::MAP_ANONYMOUS
        | libc::MAP_HUGETLB
        | libc::MAP_HUGE_2MB
        | libc::MAP_NORESERVE;
    let access = libc::PROT_READ | libc::PROT_WRITE;
    // SAFETY: a new mapping of this process; each write is inside of it.
    unsafe {
        let at = libc::mmap(std::ptr::null_mut(), count * SIZE, access, flags, -1, 0);
        if at == libc::MAP_FAILED {
            std::process::exit(3);
        }
        for page in 0..count {
            at.cast::<u8>().add(page * SIZE).write_volatile(1);
        }
    }
}

/// Starts one run for each script and then does nothing until it is killed.
fn agent(directory: PathBuf, cgroup_agent: &str, boot_id: &str, scripts: &[String]) {
    let tokio = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("threads can be made");
    let part = PartLimits::default();
    let isolation = if cgroup_agent.is_empty() {
        Isolation::none(part, "off in this test".to_owned())
    } else {
        Isolation::probe("/proc".as_ref(), None, cgroup_agent, part)
    };
    let config = ProcessConfig::new(directory.join("runs"), boot_id.to_owned());
    let (runtime, mut events) =
        ProcessRuntime::new(config, Arc::new(isolation), tokio.handle().clone())
            .expect("a directory for runs");
    for (number, script) in scripts.iter().enumerate() {
        runtime.prepare(launch(&directory, number, script));
    }
    tokio.block_on(async { while events.recv().await.is_some() {} });
}

fn launch(directory: &std::path::Path, number: usize, script: &str) -> Launch {
    let task = format!("task-{number}");
    let run = RunName::for_run(&directory.to_string_lossy(), &task, 1);
    let command = ["sh", "-c", script].map(str::to_owned).to_vec();
    Launch {
        reference: number.to_string().into_bytes(),
        working_directory: directory.join("work"),
        log_directory: directory.join("logs").join(number.to_string()),
        ..Launch::with_defaults(run, command, directory)
    }
}
