//! `mete replay` says what a trace lacks.

use crate::support::Site;

const EXPORT: &str = include_str!("../../docs/trial/sacct.txt");
const SLURM_CONF: &str = include_str!("../../docs/trial/slurm.conf");

#[test]
fn export_without_gpus_is_reported() {
    let site = Site::new();
    let work = site.path("work");
    std::fs::write(work.join("slurm.conf"), SLURM_CONF).expect("a file");
    for (export, lacks_gpus) in [
        (EXPORT, false),
        (&EXPORT.replace("gres/gpu", "gres/other"), true),
    ] {
        std::fs::write(work.join("sacct.txt"), export).expect("a file");
        let answer = site.cli("replay sacct.txt --slurm-conf slurm.conf --until 1h");
        answer.done();
        let is_reported = answer.stderr.contains("AccountingStorageTRES");
        assert_eq!(is_reported, lacks_gpus, "{answer}");
    }
}
