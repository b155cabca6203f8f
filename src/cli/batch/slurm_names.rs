//! Under a site policy, gives a script that `mete submit` translates the partition, QOS and account
//! of its `#SBATCH` lines. Without a policy, these names only select a role through `[slurm_roles]`.

use mete_cli::client::context::{ClientConfig, config_path};
use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::note;
use mete_jobs::submit::directives::directives;
use mete_jobs::submit::export::Environment;
use mete_model::policy::{Policy, ScopeKind};
use mete_proto::batch::v1::{JobSpec, PartitionsRequest};
use mete_slurm::options::{Options, apply_directives};
use mete_slurm::table::Command;

/// The options in the `#SBATCH` lines of a translated script.
fn options(spec: &JobSpec) -> Option<Options> {
    if !spec.slurm_names && spec.slurm.is_none() {
        return None;
    }
    let found = directives(&spec.script, "#SBATCH").ok()?;
    let (mut options, _) = Options::parse(Command::Sbatch, &[], &Environment::new()).ok()?;
    // The translation has reported their faults.
    apply_directives(&found, &mut options);
    Some(options)
}

/// Adds the names that no flag overrides.
pub(super) async fn apply(client: &Client, spec: &mut JobSpec, has_role_flag: bool) -> Outcome {
    let Some(options) = options(spec) else {
        return Ok(());
    };
    let names @ [partition, qos, account] =
        ["partition", "qos", "account"].map(|it| options.get(it));
    if names.iter().all(Option::is_none) {
        return Ok(());
    }
    let (_, policy) = mete_client::policy::fetch(&client.cluster).await?;
    for (kind, name, field) in [
        (ScopeKind::Partition, partition, &mut spec.partition),
        (ScopeKind::Qos, qos, &mut spec.qos),
    ] {
        if field.is_empty() && policy.has(kind) {
            name.unwrap_or_default().clone_into(field);
        }
    }
    let Some(account) = account.filter(|_| !policy.is_empty() && !has_role_flag) else {
        return Ok(());
    };
    let mapped = ClientConfig::load(&config_path())?.slurm_roles;
    let mut by_name = [partition, qos].into_iter().flatten();
    let is_replaceable =
        spec.role.is_empty() || by_name.any(|it| mapped.get(it) == Some(&spec.role));
    if is_replaceable && !mapped.contains_key(account) {
        spec.role = role_of(client, &policy, account).await?;
        let role = &spec.role;
        note(&format!(
            "this site has a policy, so account {account} selects role {role} instead"
        ));
    }
    Ok(())
}

async fn role_of(client: &Client, policy: &Policy, account: &str) -> Outcome<String> {
    if let Some(role) = policy.role_of_account(account) {
        return Ok(role.to_owned());
    }
    let known = client
        .cluster
        .ask_batch(|mut batch| async move { batch.partitions(PartitionsRequest {}).await });
    let mut accounts = known.await?.accounts.into_iter();
    let known = accounts.find(|it| it.name == account);
    Ok(known.map_or_else(|| account.to_owned(), |it| it.role))
}
