//! Scrapes the masters' metrics once a second, as a Prometheus server would.

use std::time::Duration;

use mete_cli::error::{CliError, Outcome};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Runs `work` while scraping `addresses`. Returns its result and the number of scrapes.
pub(super) async fn during<T>(
    addresses: &[String],
    work: impl Future<Output = Outcome<T>>,
) -> Outcome<(T, u64)> {
    let mut scrapes = 0;
    let scraping = async {
        let mut ticks = tokio::time::interval(Duration::from_secs(1));
        loop {
            ticks.tick().await;
            for address in addresses {
                if let Err(error) = scrape(address).await {
                    return CliError::io("cannot scrape a master", &error);
                }
                scrapes += 1;
            }
        }
    };
    let result = tokio::select! {
        result = work => result?,
        error = scraping => return Err(error),
    };
    Ok((result, scrapes))
}

/// The whole response to a GET. Each of the `headers` ends with CR LF.
pub(super) async fn get(address: &str, path: &str, headers: &str) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: {address}\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

async fn scrape(address: &str) -> std::io::Result<()> {
    let answer = get(address, "/metrics", "").await?;
    if !answer.contains("mete_store_size_bytes") {
        return Err(std::io::Error::other(
            "the answer lacks the master's metrics",
        ));
    }
    Ok(())
}
