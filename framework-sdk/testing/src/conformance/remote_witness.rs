//! Serves the witness to an SDK in another process, with the protocol that [`super::Program`]
//! describes.

use std::io;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::witness::{Delivery, Injected, Log};

pub(super) async fn serve(listener: TcpListener, log: Log) {
    while let Ok((socket, _)) = listener.accept().await {
        mete_client::spawn(serve_process(socket, log.clone()));
    }
}

async fn serve_process(socket: TcpStream, log: Log) -> io::Result<()> {
    let process = log.new_process();
    let (reader, mut writer) = socket.into_split();
    let mut lines = BufReader::new(reader).lines();
    while let Some(line) = lines.next_line().await? {
        let injected = handle(&log, process, &line).unwrap_or_else(|| {
            log.add_violation(format!("invalid witness request '{line}'"));
            Injected::Nothing
        });
        let reply = match injected {
            Injected::Nothing => "ok\n",
            Injected::Error => "fail\n",
            Injected::Panic => "panic\n",
        };
        writer.write_all(reply.as_bytes()).await?;
    }
    Ok(())
}

/// `None` if the line is malformed.
fn handle(log: &Log, process: u32, line: &str) -> Option<Injected> {
    let words: Vec<&str> = line.split_whitespace().collect();
    match words.as_slice() {
        ["before", "connected"] => Some(log.before_connected()),
        ["before", "offers"] => Some(log.before_offers()),
        ["after", "offers"] => Some(log.after_offers()),
        ["before", "update", rest @ ..] => Some(log.before_update(process, &delivery(rest)?)),
        ["after", "update", rest @ ..] => {
            log.after_update(process, delivery(rest)?);
            Some(Injected::Nothing)
        }
        [source @ ("known" | "snapshot"), run, name, value @ ..] => {
            log.field(
                *source == "snapshot",
                &run.parse().ok()?,
                name,
                &value.join(" "),
            );
            Some(Injected::Nothing)
        }
        _ => None,
    }
}

fn delivery(words: &[&str]) -> Option<Delivery> {
    let [run, sequence, state @ ("live" | "terminal")] = words else {
        return None;
    };
    Some(Delivery {
        run: run.parse().ok()?,
        sequence: sequence.parse().ok()?,
        is_terminal: *state == "terminal",
    })
}
