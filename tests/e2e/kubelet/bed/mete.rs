//! Starts mete on the bed's machines.

use serde_json::{Value, json};

use super::kubectl::poll;
use super::{Bed, CONTROL, IMAGE};
use crate::support::command::run_on;
use crate::support::{CLIENT, holds};

const EXTENDER: &str = "127.0.0.1:7446";

impl Bed {
    /// Starts the master, an agent on each node and the batch framework.
    pub(crate) fn start_mete(&mut self) {
        let (state, address) = (self.site.arg("master"), format!("{CONTROL}:7443"));
        let mut init = vec![
            "master",
            "init",
            "--state-dir",
            &state,
            "--advertise",
            &address,
        ];
        init.extend(self.is_secure.then_some("--secure"));
        let tokens = self.site.json(&init).one()["tokens"].clone();
        self.site.set_address(&address);
        self.set_mete_prefix(CLIENT, CONTROL, Some("master"));
        self.set_mete_prefix("master", CONTROL, None);
        self.serve(
            "master",
            &["master", "start", "--state-dir", &state],
            &address,
        );
        self.site.wait_for_master();
        for role in ["batch", "kubernetes"] {
            self.site.until_done(&["quota", "set", role]);
        }
        let flags = self.agent_flags.clone();
        for node in self.nodes() {
            let (state, name) = (self.site.arg(&node), self.site.node(&node));
            self.set_mete_prefix(&node, &node, None);
            if let Some(token) = tokens["agent"].as_str() {
                let join = ["join", token, "--state-dir", &state, "--name", &name];
                run_on(&self.site, &node, &join).done();
            }
            let mut start = vec!["agent", "start", "--state-dir", &state, "--name", &name];
            start.push("--view=host");
            // Only an agent that has the whole machine pairs by default.
            start.extend((!flags.is_empty()).then_some("--kubelet=on"));
            start.extend(flags.iter().map(String::as_str));
            self.serve(
                &node,
                &start,
                &format!("{}:7444", self.machine(&node).address()),
            );
        }
        self.join_framework("batch", tokens["framework"].as_str());
        self.serve(
            "batch",
            &["batch", "start", "--role", "batch", "--all-roles"],
            &format!("{CONTROL}:7445"),
        );
        for node in self.nodes() {
            self.site.wait_for_agent(&node);
        }
        self.site.wait_for_batch();
    }

    /// Starts the Kubernetes framework and its scheduler as host processes, with the permissions
    /// and admission policies of the manifests. Creates what each `--namespace NS=ROLE` names.
    pub(crate) fn start_framework(&mut self, flags: &[&str]) {
        let mappings = namespace_mappings(flags);
        for (namespace, role) in &mappings {
            self.site.until_done(&["quota", "set", role]);
            if !namespace.ends_with('*') {
                self.namespace(namespace);
            }
        }
        for role in flags
            .iter()
            .filter_map(|it| it.strip_prefix("--queue=")?.split('=').nth(1))
        {
            self.site.until_done(&["quota", "set", role]);
        }
        let create = "token create framework --name kubernetes --privileged";
        let token = self.is_secure.then(|| self.site.cli(create).done());
        self.apply_manifests(&mappings, flags);
        let kubeconfig = self.account_kubeconfig();
        self.join_framework("kube", token.as_deref());
        let start = ["kube", "start", "--mode=kubelet", "--listen", EXTENDER];
        self.site.spawn(
            "kube",
            &[&start[..], &["--kubeconfig", &kubeconfig], flags].concat(),
        );
        self.start_scheduler(&kubeconfig);
        self.site.wait_for_log("kube", "kube serves");
        if let Some((namespace, _)) = mappings.first() {
            self.wait_for_admission_policy(namespace);
        }
    }

    fn serve(&mut self, name: &str, start: &[&str], address: &str) {
        let mut args = [start, &["--listen", address]].concat();
        args.extend((!self.is_secure).then_some("--insecure"));
        self.site.spawn(name, &args);
    }

    fn join_framework(&mut self, name: &str, token: Option<&str>) {
        if let Some(token) = token {
            let join = ["join", token, "--state-dir", &self.site.arg(name)];
            run_on(&self.site, "master", &join).done();
        }
        self.set_mete_prefix(name, CONTROL, Some(name));
    }

    fn apply_manifests(&self, mappings: &[(&str, &str)], flags: &[&str]) {
        let mut line = "kube manifests objects --mode kubelet".to_owned();
        for (namespace, role) in mappings {
            line += &format!(" --namespace={namespace}={role}");
        }
        let is_shared = |it: &&&str| it.starts_with("--queue=") || it.starts_with("--share-gpus=");
        for flag in flags.iter().filter(is_shared) {
            line += &format!(" {flag}");
        }
        self.apply(self.site.cli(&line).done());
    }

    /// Writes a kubeconfig for the manifests' service account, and returns its path.
    fn account_kubeconfig(&self) -> String {
        let token = self.kubectl("-n mete-system create token mete --duration=24h");
        let config = std::fs::read(self.plane.kubeconfig()).expect("a kubeconfig");
        let mut config: Value = serde_json::from_slice(&config).expect("JSON");
        config["users"][0]["user"] = json!({ "token": token });
        let file = self.site.arg("kube.kubeconfig");
        std::fs::write(&file, config.to_string()).expect("writable");
        file
    }

    fn start_scheduler(&mut self, kubeconfig: &str) {
        let admin = self.site.arg("plane/admin");
        let extender = match self.is_secure {
            true => format!(
                "https://{EXTENDER} --scheduler-certificate {admin}.crt --scheduler-key {admin}.key"
            ),
            false => format!("http://{EXTENDER}"),
        };
        let configuration = self.site.cli(&format!(
            "kube manifests scheduler --mode kubelet --scheduler-kubeconfig {kubeconfig} \
             --extender {extender}"
        ));
        let file = self.site.arg("scheduler.yaml");
        std::fs::write(&file, configuration.done()).expect("writable");
        let command = [
            "kube-scheduler",
            &format!("--config={file}"),
            "--leader-elect=false",
            "--secure-port=0",
        ];
        self.spawn(CONTROL, "scheduler", &command);
    }

    /// The API server applies a policy only a moment after it has stored it.
    fn wait_for_admission_policy(&self, pattern: &str) {
        let namespace = pattern.replace('*', "default");
        self.namespace(&namespace);
        let probe = format!("-n {namespace} run probe --image={IMAGE} --dry-run=server -o yaml");
        poll("the admission policy", || match self.try_kubectl(&probe) {
            Ok(pod) => holds(!pod.contains("schedulerName: default-scheduler"), || pod),
            Err(error) => holds(error.contains("ValidatingAdmissionPolicy"), || error),
        });
    }
}

/// The values of the `--namespace` flags.
fn namespace_mappings<'a>(flags: &[&'a str]) -> Vec<(&'a str, &'a str)> {
    let separate = flags
        .windows(2)
        .filter(|it| it[0] == "--namespace")
        .map(|it| it[1]);
    let joined = flags
        .iter()
        .filter_map(|it| it.strip_prefix("--namespace="));
    separate
        .chain(joined)
        .filter_map(|it| it.split_once('='))
        .collect()
}
