//! Keeps two settings in the labels of the framework's record, where they hold until a flag changes them.
//!
//! A record from before they existed is migrated once: both are written as `false`, because turning
//! them on can preempt running pods.

use std::collections::BTreeMap;
use std::time::Duration;

use mete_client::admin::{self, Cluster};

use crate::config::{API_TIMEOUT, Config};
use crate::masters::framework;

pub(crate) const GPU_QUOTA: &str = "gpu-quota";
const WHOLE_JOBS: &str = "whole-jobs";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// `labels` are those of the framework's last session, if it had one.
fn apply(config: &mut Config, labels: Option<&BTreeMap<String, String>>) {
    for (label, setting) in [
        (GPU_QUOTA, &mut config.gpu_quota),
        (WHOLE_JOBS, &mut config.whole_jobs),
    ] {
        let before = labels.is_none_or(|it| it.get(label).is_some_and(|it| it == "true"));
        let value = setting.get_or_insert(before).to_string();
        config.session.labels.insert(label.to_owned(), value);
    }
}

async fn read(config: &Config) -> Result<Option<BTreeMap<String, String>>, admin::Error> {
    let cluster = Cluster::new(config.session.masters.clone(), API_TIMEOUT);
    Ok(framework(&cluster, &config.session.name)
        .await?
        .map(|it| it.labels))
}

/// Gives these settings a value, once a master answers.
pub(crate) async fn settle(config: &mut Config) {
    loop {
        match read(config).await {
            Ok(labels) => return apply(config, labels.as_ref()),
            Err(error) => tracing::warn!(%error, "cannot read the framework's record; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_installations_turn_on() {
        let settled = |given, labels: Option<&BTreeMap<String, String>>| {
            let mut config = Config::new(Vec::new(), "pods");
            config.gpu_quota = given;
            apply(&mut config, labels);
            (
                (config.enforces_gpus(), config.keeps_jobs_whole()),
                config.session.labels,
            )
        };
        assert_eq!(settled(None, None).0, (true, true));
        assert_eq!(settled(None, Some(&BTreeMap::new())).0, (false, false));
        let (_, labels) = settled(Some(true), Some(&BTreeMap::new()));
        assert_eq!(settled(None, Some(&labels)).0, (true, false));
    }
}
