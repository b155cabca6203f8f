//! `mete access rotate-ca`: starts a rotation of the CA, and waits for its end.

use std::time::{Duration, Instant};

use mete_cli::command::Client;
use mete_cli::confirm::confirm;
use mete_cli::error::{CliError, Outcome};
use mete_cli::masters;
use mete_cli::output::{View, note};
use mete_client::admin::access;
use mete_client::security::rotation::RotationExt as _;
use mete_client::security::wire::{
    GetRotationRequest, GetRotationResponse, RotateAuthorityRequest,
};
use mete_model::Code;

use super::AccessChangedView;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_NAMED: usize = 5;

pub(super) async fn run(client: &Client) -> Outcome {
    let client = &client.clone().with_default_timeout();
    let dry_run = client.globals.dry_run;
    wait_for_departures(client).await?;
    start(client, true).await?;
    let what = "the CA will be replaced; its saved keys and unused master tokens become invalid";
    confirm(client, &[what.to_owned()])?;
    if !dry_run {
        start(client, false).await?;
        while wait(client).await?.key_exposed {
            note("a master was removed during the rotation; rotating again");
            start(client, false).await?;
        }
    }
    let text = format!("the CA {} replaced", client.word("was", "would be"));
    AccessChangedView::new("CA", dry_run).print(&client.style, None, &text)?;
    if !dry_run {
        note("next: mete admin snapshot save FILE, because a restore needs the new key");
    }
    Ok(())
}

/// `admin member rm` returns before the master has left. If it stays, the leader refuses to rotate.
async fn wait_for_departures(client: &Client) -> Outcome {
    let deadline = Instant::now() + client.cluster.timeout();
    while Instant::now() < deadline {
        let raft = masters::raft(client).await?;
        if raft.masters.iter().all(|it| it.wish != "leaving") {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn progress(client: &Client) -> Outcome<GetRotationResponse> {
    let call = |channel| async { access(channel).get_rotation(GetRotationRequest {}).await };
    client.cluster.read(call).await
}

async fn start(client: &Client, dry_run: bool) -> Outcome {
    let generation = progress(client)
        .await?
        .rotation
        .unwrap_or_default()
        .generation;
    let request = RotateAuthorityRequest {
        generation,
        dry_run,
    };
    let call = |channel| async move { access(channel).rotate_authority(request).await };
    client.cluster.call(call).await.map(drop)
}

async fn wait(client: &Client) -> Outcome<GetRotationResponse> {
    let timeout = client
        .globals
        .timeout
        .map_or(DEFAULT_TIMEOUT, Duration::from);
    let (started, mut shown) = (Instant::now(), String::new());
    while started.elapsed() < timeout {
        tokio::time::sleep(POLL_INTERVAL).await;
        let answer = match progress(client).await {
            Err(error) if error.is_transient() => continue,
            answer => answer?,
        };
        let (behind, count) = (&answer.waits_for, answer.waits_for.len());
        if count == 0
            && !answer
                .rotation
                .as_ref()
                .is_some_and(|it| it.is_in_progress())
        {
            return Ok(answer);
        }
        let mut text = format!("waiting for {}", behind[..count.min(MAX_NAMED)].join(", "));
        if count > MAX_NAMED {
            text += &format!(" and {} more", count - MAX_NAMED);
        }
        if count > 0 && text != shown {
            note(&text);
            shown = text;
        }
    }
    Err(CliError::new(
        Code::TimedOut,
        "the rotation is not complete, and the masters continue it",
    )
    .detail("it waits for masters that are down, and for daemons of an older release")
    .next("mete access rotate-ca", "wait again"))
}
