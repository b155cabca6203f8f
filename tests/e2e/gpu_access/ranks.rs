//! What the ranks of a gang share with `--share-node`.

use super::*;

/// Rank 0 ends at once, and rank 1 when the file `end` appears in /dev/shm, with the code in it.
const SCRIPT: &str = "echo $METE_RANK > /dev/shm/rank$METE_RANK; [ $METE_RANK = 0 ] && exit
    [ $METE_RANK = 2 ] && exec sleep 1000
    until [ -s /dev/shm/end ]; do sleep 0.1; done; read code < /dev/shm/end; exit $code";

fn share_node(containers: Option<Release>, kind: &str) {
    let Some(mut fixture) = Fixture::new(containers) else {
        return;
    };
    fixture.start("");
    let site = &mut fixture.site;
    let line = format!("submit {kind} --gang=3 --gpus=1 --share-node --kill-grace=1s");
    let jobs = [(); 2].map(|()| site.sh(&line, SCRIPT).done());
    let exec = |site: &Site, job: usize, rank: u32, script: &str| {
        let element = format!("{}/{rank}", jobs[job]);
        site.until_done(&["batch", "exec", &element, "--", "sh", "-c", script])
            .done()
    };
    exec(site, 0, 1, "[ -e /dev/shm/rank0 ] && echo > /dev/shm/own");
    exec(site, 1, 1, "[ -e /dev/shm/rank2 ] && [ ! -e /dev/shm/own ]");
    site.restart("n1");
    site.wait_for_agent("n1");
    let ranks = [(0, 1), (0, 2), (1, 1)];
    let [first, peer, other] =
        ranks.map(|(job, rank)| Report::parse(&exec(site, job, rank, "/run/probe")));
    assert_eq!((first.visible.len(), &*first.cuda), (3, "0,1,2"));
    assert!(first.visible == peer.visible && first.visible.is_disjoint(&other.visible));
    if kind == PROCESS {
        let [first, peer, other] =
            ranks.map(|(job, rank)| exec(site, job, rank, "readlink /proc/self/ns/ipc"));
        assert!(first == peer && first != other, "{first} {peer} {other}");
    }
    // The others can still open the GPU of rank 0.
    assert_eq!(site.job(&jobs[0])["running"], 3);

    site.sh(
        &format!("batch exec {}/2", jobs[0]),
        "echo 3 > /dev/shm/end",
    );
    site.wait_for_job(&jobs[0], "state", "FAILED");
    assert_eq!(site.job(&jobs[0])["exit_code"], 3);
    site.mete(&["batch", "cancel", &jobs[1]]).done();
    until("the shared memory to be freed", || {
        holds(
            site.path("n1/groups")
                .read_dir()
                .expect("a directory")
                .count()
                == 0,
            String::new,
        )
    });
}

#[test]
fn processes_share_node() {
    share_node(None, PROCESS);
}

#[test]
fn containers_share_node() {
    share_node(Some(Release::Packaged), KINDS[1]);
}
