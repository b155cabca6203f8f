//! What surrounds every view: the navigation, and the state of the connection.

use maud::{DOCTYPE, Markup, html};

use super::reader::Reader;
use super::views::{SECTIONS, View};
use super::widgets::{or_missing, seconds};

/// Data that is younger counts as live.
const LIVE_SECONDS: u64 = 3;

pub(super) async fn page(reader: &Reader<'_>, view: View, protected: Option<&str>) -> Markup {
    let freshness = reader.freshness.lock().clone();
    let age = freshness.age.as_secs();
    let chosen = &reader.client.chosen;
    let cluster = chosen.context.as_ref().or(chosen.masters.first());
    let user = reader.user().await.ok();
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                (head(&view.title))
                link rel="icon" href="icon.svg";
                link rel="stylesheet" href="page.css";
                script type="module" src="page.js" {}
            }
            body data-age=(age) data-protected=[protected] {
                header {
                    b.brand { "mete" }
                    nav aria-label="Views" {
                        @for (path, name) in SECTIONS {
                            a href={"./" (path)}
                                aria-current=[(path == view.section).then_some("page")] { (name) }
                        }
                    }
                    p.muted {
                        @if let Some(user) = user { (user) " at " }
                        @if let Some(cluster) = cluster { (cluster) } " · "
                        span #age {
                            @if view.body.is_err() { "No data" }
                            @else if age < LIVE_SECONDS && freshness.problem.is_none() { "Live" }
                            @else { (seconds(age * 1000)) " old" }
                        }
                    }
                }
                main {
                    p #connection.banner.bad role="alert" {
                        @if let Some(problem) = freshness.problem {
                            "Not up to date: " (problem) ". The page keeps trying."
                        }
                    }
                    noscript data-keep { p.banner { "Updates, logs and buttons need JavaScript." } }
                    h1 { (view.title) }
                    p #notice.banner role="status" data-keep {}
                    div #view { (or_missing(view.body)) }
                }
            }
        }
    }
}

/// The answer to a request that is not admitted. It cannot load the style sheet.
pub(super) fn refusal(why: &str) -> Markup {
    html! {
        (DOCTYPE)
        html lang="en" {
            head { (head("Access refused")) }
            body style="font: 1rem/1.5 system-ui; max-width: 40rem; margin: auto; padding: 1rem" {
                main {
                    h1 { "Access refused" }
                    p { (why) }
                    p {
                        "Open the last link that " code { "mete ui" } " printed, or start it again."
                    }
                }
            }
        }
    }
}

fn head(title: &str) -> Markup {
    html! {
        meta charset="utf-8";
        meta name="viewport" content="width=device-width, initial-scale=1";
        meta name="color-scheme" content="light dark";
        title { (title) " · mete" }
    }
}
