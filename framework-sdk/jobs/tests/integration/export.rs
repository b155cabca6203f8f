//! Tests of the exported environment.

use mete_jobs::submit::export::*;

#[test]
fn submitter_task_variables_are_dropped() {
    let inherited = |variables: &str| {
        let all = listed(Some(variables), &Environment::new()).expect("assignments");
        let exported = listed(None, &all).expect("variables");
        exported.into_keys().collect::<Vec<_>>().join(" ")
    };
    let login = "A=1,CUDA_VISIBLE_DEVICES=1";
    let task = format!("{login},METE_TASK=t,METE_HOSTFILE=/h,HYDRA_HOST_FILE=/h.hydra");
    assert_eq!(inherited(&task), "A");
    assert_eq!(inherited(login), "A CUDA_VISIBLE_DEVICES");
}
