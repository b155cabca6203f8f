//! The partitions and QOS of the site policy, with their rules.

use maud::{Markup, html};
use mete_cli::command::Client;
use mete_client::policy::{fetch, render_value};
use mete_model::policy::{Policy, ScopeKind};

use crate::reader::{Loaded, Reader};
use crate::widgets::{section, table};

/// Nothing if the policy has neither.
pub(super) async fn render(reader: &Reader<'_>) -> Loaded<Markup> {
    let read = |client: Client| async move { Ok((fetch(&client.cluster).await?.1, 0)) };
    let policy = reader.read("", read).await?;
    Ok(html! {
        @if policy.has(ScopeKind::Partition) {
            (section("partitions", "Partitions", rules(&policy, ScopeKind::Partition)))
        }
        @if policy.has(ScopeKind::Qos) { (section("qos", "QOS", rules(&policy, ScopeKind::Qos))) }
    })
}

fn rules(policy: &Policy, kind: ScopeKind) -> Markup {
    let rows = policy.of_kind(kind).map(|(scope, rules)| {
        let rules = html! {
            @for (key, value) in &rules.0 { div { (key.name()) " = " (render_value(*key, value)) } }
        };
        (scope.to_string(), [html! { b { (scope.name) } }, rules])
    });
    table(["Name", "Rules"], rows, "")
}
