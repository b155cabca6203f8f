//! Scrapes the masters' metrics once a second, as a Prometheus server would.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::error::{BenchError, Outcome};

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
                    return BenchError::io("cannot scrape a master", &error);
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

async fn scrape(address: &str) -> std::io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    if !answer.contains("mete_store_size_bytes") {
        return Err(std::io::Error::other(
            "the answer lacks the master's metrics",
        ));
    }
    Ok(())
}
