//! Tests container tasks against two releases of a real containerd: exit statuses, groups, limits,
//! sessions and crashes.
//!
//! A test is reported as skipped if the host lacks what it needs.

mod agent;
mod crash;
mod groups;
mod killed;
mod limits;
mod node;
mod parts;
mod pods;
mod sessions;

use mete_agent::runtime::Ending;
use mete_test_support::containers::Release;

use crate::containers::node::{Node, both, single};

#[test]
fn exit_and_output_are_exact() {
    both(async |containerd, directory| {
        let mut node = Node::open(directory, containerd);

        let ended = node
            .script("seven", "echo out; echo error >&2; echo $FROM; exit 7")
            .await;

        assert_eq!(ended.ending, Ending::Code(7), "{ended:?}");
        assert!(
            ended.started_ms > 0 && ended.ended_ms >= ended.started_ms,
            "{ended:?}"
        );
        assert!(!ended.stop_asked && !ended.forced, "{ended:?}");
        // The two streams reach the file in either order.
        let output = node.output("seven", "main");
        let mut lines: Vec<&str> = output.lines().collect();
        lines.sort_unstable();
        assert_eq!(lines, ["error", "out", "the spec"]);
        // Exact to the last byte.
        let long = node.launch("long", single("seq 1 400000"));
        assert_eq!(node.finish(long).await.ending, Ending::Code(0));
        let output = node.output("long", "main");
        let (lines, is_whole) = (output.lines().count(), output.ends_with("\n400000\n"));
        match containerd.release() {
            Release::Built => assert_eq!((lines, is_whole), (400_000, true)),
            // If it lags, this release drops the buffered output of an exiting container.
            Release::Packaged => assert!(lines > 300_000, "{lines}"),
        }
    });
}
