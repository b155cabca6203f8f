//! A GPU's health follows the driver's state, and its faults outlast the agent.

use super::{check, cluster, finish, offers, restart, run, start_with};
use crate::support::command::{Answer, run_on};
use crate::support::gpus::uuid;
use crate::support::{Site, holds, until};

pub(super) fn clear(site: &Site, gpu: &str) -> Answer {
    let args = ["agent", "clear-gpu", gpu, "--state-dir", &site.arg("n1")];
    run_on(site, "n1", &args)
}

pub(super) fn all_but(failed: &[usize]) -> Vec<String> {
    (0..8).filter(|it| !failed.contains(it)).map(uuid).collect()
}

pub(super) fn warns(site: &Site, text: &str) {
    until(&format!("status to say '{text}'"), || {
        let (plain, check) = (site.cli("status").to_string(), site.cli("status --check"));
        let is_named = plain.contains(text) && check.stderr.contains(text);
        holds(check.code != 0 && is_named, || format!("{plain}{check}"))
    });
}

#[test]
fn upgraded_library_withholds_gpus() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    site.start_agent("n1", &[]);
    let job = run(&site, "--gpus=1 --end-with-device --no-requeue");
    node.set("crash", 1);
    site.wait_for_log("n1", "restarting the GPU probe");
    node.set("init", 18);
    offers(&site, "n1", []);
    warns(&site, "version mismatch");
    restart(&mut site);
    warns(&site, "version mismatch");
    node.set("init", 0);
    offers(&site, "n1", all_but(&[]));
    finish(&site, &job);
}

#[test]
fn faults_last_until_reset_or_cleared() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    site.start_agent("n1", &[]);
    offers(&site, "n1", all_but(&[]));
    for (name, value) in [
        ("0.recovery", 1),
        ("0.xid", 95),
        ("1.xid", 79),
        ("2.ecc", 1),
    ] {
        node.set(name, value);
    }
    offers(&site, "n1", all_but(&[0, 1, 2]));
    site.kill("n1");
    node.set("3.recovery", 2);
    restart(&mut site);
    offers(&site, "n1", all_but(&[0, 1, 2, 3]));
    node.set("0.recovery", 0);
    offers(&site, "n1", all_but(&[1, 2, 3]));
    assert_ne!(clear(&site, "3").stderr_has("asks for a reboot").code, 0);
    assert_ne!(clear(&site, "9").stderr_has("no GPU 9").code, 0);
    assert_eq!(clear(&site, "1").stderr_has("Xid 79").code, 0);
    clear(&site, &uuid(2)).done();
    offers(&site, "n1", all_but(&[3]));
    node.set("2.ecc", 2);
    offers(&site, "n1", all_but(&[2, 3]));
}

#[test]
fn memory_errors_requeue_job() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    site.start_agent("n1", &[]);
    let script = "echo $METE_DEVICES > next; mv next gpu.$METE_ATTEMPT; until [ -e end ]; do sleep 0.1; done";
    let job = site.sh("submit --cpus=0.1 --gpus=1", script).done();
    let gpu_of = |attempt: u32| {
        let file = site.path(&format!("work/gpu.{attempt}"));
        let id = until("the attempt to start", || {
            std::fs::read_to_string(&file).map_err(|it| it.to_string())
        });
        (0..8).find(|it| uuid(*it) == id.trim()).expect("a GPU")
    };
    node.set(&format!("{}.ecc", gpu_of(1)), 1);
    node.set(&format!("{}.xid", gpu_of(2)), 48);
    gpu_of(3);
    finish(&site, &job);
    let shown = site.json(&["batch", "show", &job]);
    assert_eq!(shown.one()["past"][0]["reason"], "DEVICE_GONE");
}

#[test]
fn xids_follow_catalog_and_instance() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    node.set("7.mig", 2);
    start_with(
        &mut site,
        "[devices]\nignore_xids = [109]\nfatal_xids = [13]",
    );
    let instances = ["MIG-31", "MIG-32"].map(|it| uuid(7).replace("GPU-30", it));
    offers(&site, "n1", [all_but(&[7]), instances.to_vec()].concat());
    node.set("7.gi", 8);
    for (gpu, xid) in [32, 63, 69, 94, 121, 109, 13, 48].into_iter().enumerate() {
        node.set(&format!("{gpu}.xid"), xid);
    }
    offers(
        &site,
        "n1",
        [all_but(&[6, 7]), instances[..1].to_vec()].concat(),
    );
}

#[test]
fn waits_for_device_nodes() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    node.sh("mv /dev/nvidia-uvm /dev/away");
    site.start_agent("n1", &[]);
    warns(&site, "/dev/nvidia-uvm is missing, and nvidia-modprobe");
    node.set("7.mig", 1);
    node.sh("rm /dev/nvidia-caps/*; mv /dev/away /dev/nvidia-uvm");
    offers(&site, "n1", all_but(&[7]));
    check(&site, &[], "/dev/nvidia-caps/nvidia-cap741 is missing");
    node.sh("mknod /dev/hfi1_0 c 508 0");
    check(&site, &[], "tasks cannot open /dev/hfi1_0");
}

#[test]
fn skips_gpus_that_are_not_ours() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    for (name, value) in [
        ("0.compute", 79_000),
        ("1.prohibited", 1),
        ("2.display", 1),
        ("3.compute", 3072),
    ] {
        node.set(name, value);
    }
    site.start_agent("n1", &[]);
    let all = offers(&site, "n1", all_but(&[0, 1, 2]));
    let outside = [0, 3].map(|it| all[&uuid(it)]["attributes"]["outside_gib"].clone());
    assert_eq!((all.len(), outside), (7, ["77".into(), "3".into()]));
    assert_eq!(
        all[&uuid(1)]["attributes"]["fault"],
        "its compute mode is prohibited"
    );
    node.set("0.compute", 0);
    offers(&site, "n1", all_but(&[1, 2]));
}

#[test]
fn lost_gpu_outlasts_restart() {
    let Some((mut site, node)) = cluster() else {
        return;
    };
    site.start_agent("n1", &[]);
    offers(&site, "n1", all_but(&[]));
    site.kill("n1");
    node.set("0.lost", 1);
    restart(&mut site);
    offers(&site, "n1", all_but(&[0]));
    let gpus = site.json(&["node", "gpus"]);
    assert_eq!(
        gpus.find("name", &uuid(0)).expect("the GPU")["fault"],
        "the driver has lost it"
    );
    node.set("0.lost", 0);
    offers(&site, "n1", all_but(&[]));

    // An operator takes a card out.
    node.sh("rm /dev/nvidia4");
    warns(&site, "the driver has lost it");
    // The next GPU has taken its index.
    assert_eq!(clear(&site, "6").stderr_has("no fault").code, 0);
    assert_ne!(clear(&site, "all").stderr_has("still unhealthy").code, 0);
    assert_eq!(clear(&site, &uuid(6)).stderr_has("forgot").code, 0);
    site.until_done(&["status", "--check"]);
}
