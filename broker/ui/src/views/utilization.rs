//! Charts of the granted and free amounts of each resource.

use std::sync::Arc;

use maud::{Markup, html};
use mete_cli::client::admin;
use mete_cli::command::Client;
use mete_cli::output::display;
use mete_model::quota::Kind;
use mete_proto::admin::v1::{GetStatusResponse, GetUtilizationRequest, UtilizationSample};

use super::resources::{self, amount, is_within, number, share};
use crate::reader::{Loaded, Reader};
use crate::widgets::{empty, legend, percent};

const MINUTE_MS: u64 = 60_000;

pub(super) async fn history(reader: &Reader<'_>) -> Loaded<Arc<Vec<UtilizationSample>>> {
    let fetch = |client: Client| async move {
        let call = |channel| async {
            admin(channel)
                .get_utilization(GetUtilizationRequest {})
                .await
        };
        Ok((client.cluster.read(call).await?.samples, 0))
    };
    reader.read("", fetch).await
}

pub(super) fn charts(status: &GetStatusResponse, history: &[UtilizationSample]) -> Markup {
    if status.nodes.is_empty() {
        return empty("No node has joined yet. Start one with: mete agent start");
    }
    let classes = status.total.iter().flat_map(display::by_class);
    let devices = classes.filter_map(|(class, _)| resources::device(&class));
    html! {
        div.charts {
            @for kind in [Kind::Cpu, Kind::Memory].into_iter().chain(devices) {
                (chart(&kind, status, history))
            }
        }
        (legend(&[("own", "granted"), ("free", "free")]))
    }
}

fn chart(kind: &Kind, status: &GetStatusResponse, history: &[UtilizationSample]) -> Markup {
    let (now, name) = (display::now().0, kind.to_string());
    let (granted, total) = (amount(kind, &status.granted), amount(kind, &status.total));
    let point = |sample: &UtilizationSample| {
        let kinds = sample.kinds.iter().filter(|it| is_within(&it.kind, &name));
        let sums = kinds.fold([0, 0], |sum, it| [sum[0] + it.granted, sum[1] + it.total]);
        (now.saturating_sub(sample.at_ms), sums)
    };
    let points: Vec<_> = history
        .iter()
        .map(point)
        .chain([(0, [granted, total])])
        .collect();
    // The axis grows with the history, so that a new cluster has something to see.
    let minutes = points[0].0.div_ceil(MINUTE_MS).clamp(1, 60);
    let highest = |series: usize| points.iter().map(|it| it.1[series]).max().unwrap_or(0);
    let top = highest(0).max(highest(1));
    let area = |series: usize| {
        let x = |age| 100.0 - percent(age, minutes * MINUTE_MS);
        let outline = points
            .iter()
            .map(|(age, it)| format!("{:.1},{:.1} ", x(*age), 100.0 - percent(it[series], top)));
        format!(
            "{:.1},100 {}100,100",
            x(points[0].0),
            outline.collect::<String>()
        )
    };
    html! {
        figure {
            figcaption {
                b { (resources::name(kind)) } " " (share(kind, granted, total))
                span.muted { (number(kind, total.saturating_sub(granted))) " free" }
            }
            svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img"
                aria-label={"The peak was " (kind.amount(highest(0)))} {
                polygon.free points=(area(1)) {}
                polygon.own points=(area(0)) {}
            }
            p.axis { span { (minutes) " min ago" } span { "now" } }
        }
    }
}
