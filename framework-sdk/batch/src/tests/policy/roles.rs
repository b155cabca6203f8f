//! The role that a job is charged to.

use super::*;
use crate::Config;
use crate::site::roles::Roles;

/// The job's role and account, or the refusal. The first role, `first`, is the default.
async fn assign(policy: &str, mut spec: wire::JobSpec) -> String {
    let served = ["first", "lab", "own", "gpu"].map(str::to_owned);
    let mut config = Config::new(Vec::new(), served.into());
    config
        .roles
        .accounts
        .insert("alias".to_owned(), "lab".to_owned());
    let policy = mete_client::policy::parse(policy).expect("a policy").policy;
    spec.role.clear();
    if let Err(refused) = Roles::new(&mut config).assign(&policy, &mut spec).await {
        return outcome::<()>(Err(refused));
    }
    let account = spec.slurm.map(|it| it.account).unwrap_or_default();
    format!("{} {account}", spec.role).trim_end().to_owned()
}

#[tokio::test]
async fn account_precedes_default() {
    let policy = "
        partitions.gpu = {}
        roles = { lab = { account = 'p1' }, own = { account = 'p2' } }
        users.u1 = { default_role = 'own' }";
    for (spec, expected) in [
        (sbatch!("gpu", account: "p1".into()), "lab p1"),
        (sbatch!("gpu", account: "alias".into()), "lab alias"),
        (sbatch!("gpu", account: "lab".into()), "lab p1"),
        (sbatch!("gpu", account: "none".into()), "role none account"),
        (sbatch!("gpu"), "own p2"),
        (job!("gpu"), "own"),
        (job!("gpu", user: "u2".into()), "gpu"),
        (job!("", user: "u2".into()), "first"),
    ] {
        assert_eq!(assign(policy, spec).await, expected);
    }
}

#[tokio::test]
async fn partition_names_role_without_tables() {
    let policy = "users.u1 = { default_role = 'own' }";
    for (spec, expected) in [(sbatch!("gpu,lab"), "gpu"), (sbatch!(""), "own")] {
        assert_eq!(assign(policy, spec).await, expected);
    }
    assert!(
        assign(policy, sbatch!("none"))
            .await
            .starts_with("Invalid partition name")
    );
}
