//! Polls a `mete ui` process as visible browser tabs do. No browser runs, since a user's browser
//! does not share the masters' cores.

use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_cli::error::{CliError, Outcome};
use mete_cli::output::figures::{Figures, decimal};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use crate::masters::Masters;
use crate::scraper;

/// The views that need no batch framework, each with a text that appears once it has loaded.
const VIEWS: [(&str, &str); 4] = [
    ("", "<polygon"),
    ("quota", "role-dev"),
    ("nodes", "granted on"),
    ("system", "Feature level"),
];
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

struct Page {
    _server: Child,
    address: String,
    prefix: String,
    cookie: String,
}

impl Page {
    async fn start(masters: &Masters) -> io::Result<Self> {
        let no_link = || io::Error::other("mete ui printed no working link");
        let mut server = Command::new(crate::mete())
            .args(["ui", "--master", &masters.addresses.join(",")])
            .envs(masters.environment())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let mut lines = BufReader::new(server.stdout.take().ok_or_else(no_link)?).lines();
        let link = lines
            .next_line()
            .await?
            .unwrap_or_default()
            .replace("http://", "");
        let (address, path) = link.split_at(link.find('/').ok_or_else(no_link)?);
        let (prefix, _secret) = path.split_once('?').ok_or_else(no_link)?;
        let answer = scraper::get(address, path, "").await?;
        let cookie = answer
            .lines()
            .find_map(|it| it.strip_prefix("set-cookie: "))
            .ok_or_else(no_link)?;
        Ok(Self {
            _server: server,
            address: address.to_owned(),
            prefix: prefix.to_owned(),
            cookie: format!("Cookie: {cookie}\r\n"),
        })
    }

    async fn load(&self, (view, expected): (&str, &str)) -> io::Result<()> {
        let (path, began) = (format!("{}{view}", self.prefix), Instant::now());
        let mut ticks = tokio::time::interval(POLL_INTERVAL);
        while began.elapsed() < LOAD_TIMEOUT {
            ticks.tick().await;
            if scraper::get(&self.address, &path, &self.cookie)
                .await?
                .contains(expected)
            {
                return Ok(());
            }
        }
        Err(io::Error::other(format!("the view '{view}' did not load")))
    }
}

/// Each task polls one view, and ends only if that fails.
pub(super) struct Tabs(JoinSet<io::Error>);

impl Tabs {
    pub(super) async fn open(masters: &Masters, count: u8) -> Outcome<Option<Self>> {
        if count == 0 {
            return Ok(None);
        }
        let page = Arc::new(Page::start(masters).await.map_err(failed)?);
        let mut tabs = JoinSet::new();
        for view in VIEWS.into_iter().cycle().take(count.into()) {
            let page = Arc::clone(&page);
            tabs.spawn(async move {
                let mut ticks = tokio::time::interval(POLL_INTERVAL);
                loop {
                    ticks.tick().await;
                    if let Err(error) = page.load(view).await {
                        return error;
                    }
                }
            });
        }
        Ok(Some(Self(tabs)))
    }

    /// Also times each view from the start of a new `mete ui`, and reports the slowest.
    pub(super) async fn close(mut self, masters: &Masters, figures: &mut Figures) -> Outcome {
        figures.put("tabs", self.0.len());
        if let Some(ended) = self.0.try_join_next() {
            return Err(failed(ended.unwrap_or_else(io::Error::other)));
        }
        self.0.shutdown().await;
        let mut slowest = Duration::ZERO;
        for view in VIEWS {
            let began = Instant::now();
            let page = Page::start(masters).await.map_err(failed)?;
            page.load(view).await.map_err(failed)?;
            slowest = slowest.max(began.elapsed());
        }
        figures.put("first_view_ms", decimal(slowest.as_secs_f64() * 1000.0));
        Ok(())
    }
}

fn failed(error: io::Error) -> CliError {
    CliError::io("cannot read the web page", &error)
}
