//! Delivers signals to running elements through their agents' node API.

use std::time::Duration;

use mete_jobs::step_helper::{self, Target};
use mete_sdk::{Code, Error, Session};
use tokio::task::JoinSet;

use crate::queue::Signal;
use crate::refused::Refused;

/// Maximum number of concurrent deliveries.
const MAX_CONCURRENT: usize = 32;

/// How long a node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the stream stays open after sending, because closing it at once may drop the signal.
const LINGER: Duration = Duration::from_secs(1);

/// Sends all signals.
///
/// # Errors
/// The first failure, with the number of failures.
pub(crate) async fn send(session: &Session, signals: Vec<Signal>) -> Result<(), Refused> {
    let all = signals.len();
    let mut refused: Vec<Refused> = Vec::new();
    let mut sending: JoinSet<Result<(), Refused>> = JoinSet::new();
    let mut left = signals.into_iter();
    loop {
        while sending.len() < MAX_CONCURRENT
            && let Some(signal) = left.next()
        {
            let session = session.clone();
            sending.spawn(async move { send_one(&session, signal).await });
        }
        match sending.join_next().await {
            None => break,
            Some(Ok(Ok(()))) => {}
            Some(Ok(Err(why))) => refused.push(why),
            Some(Err(broken)) => refused.push(Refused::new(Code::Internal, broken.to_string())),
        }
    }
    let failed = refused.len();
    let Some(mut first) = refused.into_iter().next() else {
        return Ok(());
    };
    if all > 1 {
        first.detail = format!(
            "{failed} of {all} elements did not receive the signal; first error: {}",
            first.detail
        );
    }
    Err(first)
}

async fn send_one(session: &Session, mut signal: Signal) -> Result<(), Refused> {
    let run = signal.run.clone();
    let attempts = async {
        let first = deliver(session, signal.clone()).await;
        // The agent may have restarted on another port.
        if matches!(first, Err(Error::Unavailable(_)))
            && let Ok(address) = session.node_address(&run).await
            && address != signal.node_address
        {
            signal.node_address = address;
            return deliver(session, signal).await;
        }
        first
    };
    let sent = tokio::time::timeout(ANSWER_TIMEOUT, attempts).await;
    let sent = sent.unwrap_or_else(|_late| {
        let detail = format!("its node has not answered within {ANSWER_TIMEOUT:?}");
        Err(Error::Unavailable(mete_sdk::Reason::new(
            Code::Unreachable,
            detail,
        )))
    });
    sent.map_err(|error| {
        Refused::new(
            error.code().unwrap_or(Code::Internal),
            format!("{run}: {error}"),
        )
    })
}

async fn deliver(session: &Session, signal: Signal) -> Result<(), Error> {
    let framework = session.framework_id().ok_or(Error::Closed)?;
    let node = session.node(&signal.node_address);
    if let Some(notice) = signal.notice {
        // The signal matters more.
        drop(
            node.note_warning(&framework, &signal.run, notice.into())
                .await,
        );
    }
    let run = (framework.as_str(), &signal.run);
    let helper = |step, script| step_helper::signal(&node, run, step, signal.number, script);
    match signal.target {
        Target::Steps(which) => return helper(which, false).await.map(drop),
        Target::Full if helper(None, true).await? => return Ok(()),
        Target::Full | Target::Main => {}
    }
    let mut open = node.attach(&framework, &signal.run, "").await?;
    open.input.signal(signal.number).await?;
    mete_client::spawn(async move {
        let over = async { while let Ok(Some(_)) = open.output.next().await {} };
        let _longer = tokio::time::timeout(LINGER, over).await;
    });
    Ok(())
}
