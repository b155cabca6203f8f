//! The checks of a machine that also runs a kubelet.

use super::{Outcome, Row};
use crate::cgroup::Isolation;
use crate::config::Config;
use crate::host::kubelet_node::SHARED_RUNTIME;
use crate::kubelet::{Share, nri, sharing};

/// No rows if there is no kubelet and none is expected.
pub(super) fn rows(config: &Config, isolation: &Isolation) -> Vec<Row> {
    let check = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        runtime.ok().map(|it| it.block_on(check(config, isolation)))
    };
    // On its own thread, because the caller may be inside an async runtime.
    let rows = std::thread::scope(|scope| scope.spawn(check).join())
        .ok()
        .flatten();
    rows.unwrap_or_else(|| vec![warning("kubelet", "the check could not run; try again")])
}

async fn check(config: &Config, isolation: &Isolation) -> Vec<Row> {
    let (settings, is_enabled) = (&config.kubelet, config.pairs_with_kubelet());
    let Some(kubelet) = settings.running() else {
        let is_expected = settings.share == Share::On
            || (is_enabled && settings.stored(&config.state_directory).is_some());
        let problem = format!(
            "no kubelet is running in {}; start it or set kubelet.root_dir, and run the agent as root",
            settings.root_dir.display()
        );
        return Vec::from_iter(is_expected.then(|| warning("kubelet", &problem)));
    };
    if !is_enabled {
        let problem =
            "a kubelet runs here, but this agent does not account for its pods; use --kubelet on";
        return vec![warning("kubelet", problem)];
    }
    let fact = format!("shares this machine with Node {}", kubelet.node_name);
    let mut rows = vec![Row::new("kubelet", Outcome::Ok, fact, "")];
    let tree = kubelet.pod_tree();
    let problem = kubelet
        .cpuset_problem()
        .or_else(|| tree.is_none().then(|| sharing::NO_CGROUP.to_owned()));
    rows.push(match problem {
        Some(problem) => warning(
            "pod cores",
            &format!("pods get no exclusive cores and can run on those of tasks: {problem}"),
        ),
        None => match nri::connect(&settings.nri_socket, &kubelet).await {
            Ok(_) => Row::new(
                "pod cores",
                Outcome::Ok,
                "pods can get exclusive cores through NRI",
                "",
            ),
            Err(error) => warning("pod cores", &nri::problem(&settings.nri_socket, &error)),
        },
    });
    if tree.is_some_and(|tree| isolation.competing_cgroups(&tree).is_none()) {
        let problem = "busy pods can take shared CPU time that tasks were granted; set --cgroup-root to the kubelet's cgroupRoot";
        rows.push(warning("pod weight", problem));
    }
    if config
        .containers
        .find()
        .is_some_and(|socket| kubelet.uses_runtime(&socket))
    {
        rows.push(warning("container tasks", SHARED_RUNTIME));
    }
    rows
}

fn warning(name: &str, problem: &str) -> Row {
    let (fact, fix) = problem.rsplit_once("; ").unwrap_or((problem, ""));
    Row::new(name, Outcome::Warn, fact, fix)
}
