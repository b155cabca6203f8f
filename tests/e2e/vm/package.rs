//! The Debian package, used as the manual describes.

use super::systemd::{Units, sh, sh_until};

/// The installed package; dropping it removes the package and its state.
struct Installed(Units);

impl Installed {
    fn new() -> Self {
        let installed = Self(Units::new());
        sh("dpkg -i \"$METE_PACKAGE\"; id ada || useradd ada");
        installed
    }
}

impl Drop for Installed {
    fn drop(&mut self) {
        let _best_effort = super::systemd::try_sh("dpkg -P mete; rm -rf /var/lib/mete /etc/mete");
    }
}

fn wait_until_ready(ports: &[u16]) {
    for port in ports {
        sh_until(&format!(
            "curl -sS --fail-with-body http://127.0.0.1:{port}/readyz"
        ));
    }
}

#[test]
#[ignore = "needs the virtual machine"]
fn secure_install_upgrade_and_removal() {
    let _installed = Installed::new();
    sh(
        "test -z \"$(systemctl list-units -q --state active 'mete-*')\"
        grep -q '\"/usr/bin/mete\"' /usr/share/bash-completion/completions/mete
        ls /usr/share/mete/{alerts.yml,dashboard.json}
        /usr/share/mete/rolling-upgrade --help
        zgrep -q state /usr/share/man/man1/mete-agent-start.1.gz
        mete config validate /etc/mete/kube.toml",
    );
    let created = sh("mete master init --secure --advertise 127.0.0.1:7443");
    sh("systemctl enable --now mete-master");
    wait_until_ready(&[7453]);
    for (kind, unit) in [
        ("agent", "agent"),
        ("login", "login"),
        ("framework", "batch"),
    ] {
        let line = created.lines().find(|line| line.trim().starts_with(kind));
        let token = line
            .and_then(|line| line.split(' ').next_back())
            .expect("a token");
        sh(&format!(
            "mete join {token} 2>&1 | grep 'next: systemctl enable --now mete-{unit}'
             systemctl enable --now mete-{unit}"
        ));
    }
    wait_until_ready(&[7454, 7455, 7457]);
    sh("test -S /run/mete-sockets/login.sock; ss -Hltn sport 7445 | grep .");
    let as_ada = "HOME=/home/ada setpriv --reuid ada --regid ada --init-groups mete";
    let job = sh(&format!(
        "{as_ada} submit -- sh -c 'sleep 3601; echo survived'"
    ));
    let task = sh_until(&format!(
        "pgrep -u ada -xf 'sleep 3601' || {{ mete why job {job}; false; }}"
    ));
    sh(&format!(
        "grep /mete.slice/mete-tasks.service/ /proc/{task}/cgroup"
    ));

    let pids = || sh("systemctl show --value -p MainPID mete-{master,agent,login,batch}");
    let before = pids();
    sh("echo '# edited' >>/etc/mete/agent.toml; dpkg --unpack \"$METE_NEXT_PACKAGE\"");
    // The agent's binary is now a deleted file.
    sh(&format!("{as_ada} run -- sh -c '$METE_PROGRAM --version'"));
    assert_eq!(pids(), before);
    sh("dpkg --configure mete; grep edited /etc/mete/agent.toml");
    wait_until_ready(&[7453, 7454, 7455, 7457]);
    for (old, new) in before.split_whitespace().zip(pids().split_whitespace()) {
        assert_ne!(old, new);
    }
    sh("! systemctl is-active mete-kube");
    let log = sh(&format!(
        "kill {task}; {as_ada} batch wait {job}; {as_ada} logs {job}"
    ));
    assert!(log.contains("survived"), "{log}");

    sh(&format!("{as_ada} submit -- sleep 3602"));
    sh_until("pgrep -xf 'sleep 3602'");
    sh("dpkg --remove mete; test ! -e /usr/bin/mete -a -e /etc/mete/agent.toml");
    sh_until("! pgrep -au ada,mete,mete-batch && ! pgrep -af '^/usr/bin/mete'");
    assert_eq!(sh("find /etc/systemd -name 'mete*'"), "");
    assert!(sh("dpkg --purge mete").contains("kept the cluster state"));
    sh("test ! -e /etc/mete -a -e /var/lib/mete/master/security/ca.pem");
}

#[test]
#[ignore = "needs the virtual machine"]
fn open_cluster_defaults_to_loopback() {
    let _installed = Installed::new();
    sh("mete master init; systemctl enable --now mete-master mete-agent");
    wait_until_ready(&[7453, 7454]);
    sh("export METE_MASTER=127.0.0.1:7443
        mete quota set batch --weight 1; mete quota set service --weight 1
        sed s/infinity/3603/ /usr/share/mete/service.toml >/etc/mete/services/web.toml
        systemctl enable --now mete-batch mete-service@web");
    wait_until_ready(&[7455, 7458]);
    assert_eq!(
        sh("mete run --master 127.0.0.1:7443 -- echo hello"),
        "hello"
    );
    sh_until("pgrep -xf 'sleep 3603'");
    assert_eq!(sh("ss -Hltn not src 127.0.0.1"), "");
    sh("dpkg --remove mete; ! pgrep -u mete-service");
    assert_eq!(sh("find /etc/systemd -name 'mete*'"), "");
}
