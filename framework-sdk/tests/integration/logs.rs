//! Tests that a broken log stream resumes at its position, against a scripted agent without session
//! support.

use std::sync::Arc;

use mete_proto::node::v1 as pb;
use mete_proto::node::v1::node_service_server::{NodeService, NodeServiceServer};
use mete_sdk::client::TcpDial;
use mete_sdk::error::Error;
use mete_sdk::node::{Exec, LogChunk, LogOptions, NodeClient};
use parking_lot::Mutex;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming};

type Answer = Vec<Result<pb::LogChunk, Status>>;

/// One answer for each request, in order.
#[derive(Clone, Default)]
struct Agent {
    answers: Arc<Mutex<Vec<Result<Answer, Status>>>>,
    requests: Arc<Mutex<Vec<pb::LogsRequest>>>,
}

#[tonic::async_trait]
impl NodeService for Agent {
    type LogsStream = tokio_stream::Iter<std::vec::IntoIter<Result<pb::LogChunk, Status>>>;
    type ExecStream = tokio_stream::Empty<Result<pb::SessionOutput, Status>>;
    type AttachStream = tokio_stream::Empty<Result<pb::SessionOutput, Status>>;
    type ForwardStream = tokio_stream::Empty<Result<pb::ForwardOutput, Status>>;

    async fn exec(
        &self,
        _: Request<Streaming<pb::ExecRequest>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn attach(
        &self,
        _: Request<Streaming<pb::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn forward(
        &self,
        _: Request<Streaming<pb::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn note_warning(
        &self,
        _: Request<pb::NoteWarningRequest>,
    ) -> Result<Response<pb::NoteWarningResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn acknowledge_log(
        &self,
        _: Request<pb::AcknowledgeLogRequest>,
    ) -> Result<Response<pb::AcknowledgeLogResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn logs(
        &self,
        request: Request<pb::LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        self.requests.lock().push(request.into_inner());
        let answer = self.answers.lock().remove(0)?;
        Ok(Response::new(tokio_stream::iter(answer)))
    }

    async fn set_time_limit(
        &self,
        _: Request<pb::SetTimeLimitRequest>,
    ) -> Result<Response<pb::SetTimeLimitResponse>, Status> {
        Err(Status::unimplemented("not asked for"))
    }

    async fn steps(
        &self,
        _: Request<pb::StepsRequest>,
    ) -> Result<Response<pb::StepsResponse>, Status> {
        Err(Status::unimplemented("not asked for"))
    }

    async fn load(
        &self,
        _: Request<pb::LoadRequest>,
    ) -> Result<Response<pb::LoadResponse>, Status> {
        Err(Status::unimplemented("not asked for"))
    }

    async fn ends(
        &self,
        _: Request<pb::EndsRequest>,
    ) -> Result<Response<pb::EndsResponse>, Status> {
        Err(Status::unimplemented("only logs"))
    }

    async fn ledger(
        &self,
        _: Request<pb::LedgerRequest>,
    ) -> Result<Response<pb::LedgerResponse>, Status> {
        Err(Status::unimplemented("not asked for"))
    }
}

fn lines(text: &str, position: &str) -> Result<pb::LogChunk, Status> {
    let line = pb::LogLine {
        text: text.to_owned().into(),
        ..pb::LogLine::default()
    };
    Ok(pb::LogChunk {
        chunk: Some(pb::log_chunk::Chunk::Lines(pb::LogLines {
            lines: vec![line],
        })),
        position: position.to_owned().into(),
    })
}

fn end(reason: &str) -> Result<pb::LogChunk, Status> {
    Ok(pb::LogChunk {
        chunk: Some(pb::log_chunk::Chunk::End(pb::LogEnd {
            reason: reason.to_owned(),
            ..pb::LogEnd::default()
        })),
        ..pb::LogChunk::default()
    })
}

async fn serve(answers: Vec<Result<Answer, Status>>) -> (Agent, NodeClient) {
    let agent = Agent {
        answers: Arc::new(Mutex::new(answers)),
        ..Agent::default()
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(NodeServiceServer::new(agent.clone()))
            .serve_with_incoming(TcpListenerStream::new(listener)),
    );
    let client = NodeClient::new(Arc::new(TcpDial::default()), &address);
    (agent, client)
}

#[tokio::test]
async fn broken_stream_resumes_at_position() {
    let (agent, client) = serve(vec![
        Ok(vec![
            lines("one", "p1"),
            Err(Status::unavailable("cable cut")),
        ]),
        Err(Status::unavailable("still cut")),
        // A stream that closes without an end message also counts as broken.
        Ok(vec![lines("two", "p2")]),
        Ok(vec![end("finished, exit 0")]),
    ])
    .await;
    let options = LogOptions {
        follow: true,
        tail_lines: Some(10),
        ..LogOptions::default()
    };
    let mut logs = client.logs("f-1", &"t#1".parse().expect("a run"), options);
    let mut chunks = Vec::new();
    while let Some(chunk) = logs.next().await.expect("it gets there") {
        chunks.push(match chunk {
            LogChunk::Lines(lines) => String::from_utf8_lossy(&lines[0].text).into_owned(),
            LogChunk::Preparing(preparing) => preparing.stage,
            LogChunk::End(end) => end.reason,
        });
    }
    assert_eq!(chunks, ["one", "two", "finished, exit 0"]);

    let requests = agent.requests.lock();
    let positions: Vec<(&[u8], Option<u64>)> = requests
        .iter()
        .map(|request| (request.resume.as_ref(), request.tail_lines))
        .collect();
    let expected: [(&[u8], Option<u64>); 4] =
        [(b"", Some(10)), (b"p1", None), (b"p1", None), (b"p2", None)];
    assert_eq!(positions, expected, "never from the start again");
}

#[tokio::test]
async fn unknown_run_is_not_retried() {
    let (agent, client) = serve(vec![Err(Status::not_found("no such run"))]).await;
    let mut logs = client.logs("f-1", &"t#1".parse().expect("a run"), LogOptions::default());
    let refused = logs.next().await.expect_err("refused");
    assert!(matches!(refused, Error::Refused(_)), "{refused:?}");
    assert!(logs.next().await.expect("over").is_none());
    assert_eq!(agent.requests.lock().len(), 1);
}

#[tokio::test]
async fn old_agent_reports_unsupported() {
    let (_agent, client) = serve(Vec::new()).await;
    let run = "t#1".parse().expect("a run");
    let exec = Exec {
        command: vec!["true".to_owned()],
        ..Exec::default()
    };
    let refused = [
        client.exec("f-1", &run, exec).await.map(drop),
        client.attach("f-1", &run, "").await.map(drop),
        client.forward("f-1", &run, 80).await.map(drop),
    ];
    for refused in refused {
        let error = refused.expect_err("refused");
        assert_eq!(error.code(), Some(mete_sdk::Code::Unsupported), "{error}");
    }
}
