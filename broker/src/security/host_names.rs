//! Records the masters' host names, so that a dead master can still be named by its host.

use std::time::Duration;

use mete_state::{Master, State};

use super::records::{host_key, put};
use super::registry::Registry;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

fn unnamed(state: &State) -> Vec<Master> {
    state
        .masters()
        .filter(|it| state.access(&host_key(it.node)).is_empty())
        .cloned()
        .collect()
}

pub(super) async fn record(registry: &Registry) -> ! {
    loop {
        let masters = unnamed(&registry.handle.state());
        for master in masters {
            if registry.handle.wait_to_lead().await.is_ok()
                && let Some(answer) = registry.ask(&master.address).await
                && !answer.host.is_empty()
            {
                let (key, host) = (host_key(master.node), answer.host.into_bytes());
                // The next round repeats a write that fails.
                drop(
                    registry
                        .edit(false, |state| Ok(((), vec![put(state, &key, host)])))
                        .await,
                );
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
