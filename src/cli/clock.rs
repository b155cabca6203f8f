//! `mete admin clock`: corrects the cluster's time.

use clap::Subcommand;
use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::confirm::confirm;
use mete_cli::error::Outcome;
use mete_cli::output::view::Time;
use mete_cli::output::{View, view};
use mete_model::Span;
use mete_proto::admin::v1::{SyncClockRequest, SyncClockResponse};

/// `admin clock …`.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Set the cluster's time to that of the masters' hosts; deadlines keep their remaining time
    Sync,
}

view! {
    struct ClockSyncedView as "ClockSynced" {
        name: String, time: Time, moved_ms: u64, backward: bool, dry_run: bool
    }
}

pub(super) async fn sync(client: &Client) -> Outcome {
    let dry_run = client.globals.dry_run;
    let mut answer = call(client, true).await?;
    if answer.moved_ms != 0 && !dry_run {
        confirm(
            client,
            &[format!("set the cluster's time {}", describe(&answer))],
        )?;
        answer = call(client, false).await?;
    }
    let text = if answer.moved_ms == 0 {
        "the cluster's time agrees with the masters' clocks".to_owned()
    } else {
        let word = client.word("was", "would be");
        format!("the cluster's time {word} set {}", describe(&answer))
    };
    let view = ClockSyncedView::new(
        date(&answer),
        Time(answer.clock_ms),
        answer.moved_ms.unsigned_abs(),
        answer.moved_ms < 0,
        dry_run,
    );
    view.print(&client.style, Some(answer.revision), &text)
}

async fn call(client: &Client, dry_run: bool) -> Outcome<SyncClockResponse> {
    let request = SyncClockRequest { dry_run };
    let call = |channel| async move { admin(channel).sync_clock(request).await };
    client.cluster.call(call).await
}

fn describe(answer: &SyncClockResponse) -> String {
    let direction = if answer.moved_ms < 0 {
        "back"
    } else {
        "forward"
    };
    let span = Span(answer.moved_ms.unsigned_abs()).rough();
    format!("{direction} by {span}, to {}", date(answer))
}

fn date(answer: &SyncClockResponse) -> String {
    let time = jiff::Timestamp::from_millisecond(answer.clock_ms.cast_signed());
    format!("{:.0}", time.unwrap_or_default())
}
