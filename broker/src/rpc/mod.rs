//! The master's gRPC services.
//!
//! A service validates every field ([`mete_proto::convert`]), calls the event loop through its
//! handle and encodes the reply. It makes no decisions. Only [`status`] and [`redirect`] build gRPC
//! errors.

mod access_service;
mod accounting_service;
pub mod admin_service;
pub mod agent_service;
pub mod events_service;
pub mod explain_service;
pub mod feed_stream;
mod framework_client;
mod framework_pages;
mod framework_read;
pub mod framework_service;
mod low_priority;
mod malformed;
pub mod peer_service;
mod policy_service;
mod recall;
pub mod redirect;
mod refusal;
mod reply;
mod save_snapshot;
pub mod status;

use std::sync::Arc;

use mete_proto::access::v1::access_service_server::AccessServiceServer;
use mete_proto::admin::v1::accounting_service_server::AccountingServiceServer;
use mete_proto::admin::v1::admin_service_server::AdminServiceServer;
use mete_proto::admin::v1::policy_service_server::PolicyServiceServer;
use mete_proto::agent::v1::agent_service_server::AgentServiceServer;
use mete_proto::events::v1::event_service_server::EventServiceServer;
use mete_proto::explain::v1::explain_service_server::ExplainServiceServer;
use mete_proto::framework::v1::framework_service_server::FrameworkServiceServer;
use mete_proto::internal::v1::peer_service_server::PeerServiceServer;
use tonic::service::Routes;

use self::low_priority::LowPriority;
use crate::admin::Feed;
use crate::handle::Handle;
use crate::security::registry::Registry;
use crate::transport;

/// Maximum size of a gRPC message, in either direction.
const MESSAGE_BYTES: usize = 4 << 20;

/// The access service takes unauthenticated calls, so its requests must be small.
const ACCESS_MESSAGE_BYTES: usize = 64 << 10;

/// What a master serves, as reflection lists it.
const SERVICES: &[&str] = &[
    "mete.framework.v1.FrameworkService",
    "mete.agent.v1.AgentService",
    "mete.access.v1.AccessService",
    "mete.admin.v1.AdminService",
    "mete.admin.v1.AccountingService",
    "mete.admin.v1.PolicyService",
    "mete.explain.v1.ExplainService",
    "mete.events.v1.EventService",
    "mete.internal.v1.PeerService",
];

/// All services of a master: frameworks, agents, operators, health, and reflection in the two forms
/// that clients ask for. Long reads run on `readers`.
#[must_use]
pub(crate) fn routes(
    handle: &Handle,
    registry: Option<Arc<Registry>>,
    feed: &Arc<Feed>,
    readers: tokio::runtime::Handle,
) -> Routes {
    let frameworks = framework_service::Frameworks::new(handle.clone());
    let frameworks = FrameworkServiceServer::new(frameworks)
        .max_decoding_message_size(MESSAGE_BYTES)
        .max_encoding_message_size(MESSAGE_BYTES);
    let agents = AgentServiceServer::new(agent_service::Agents::new(handle.clone()))
        .max_decoding_message_size(MESSAGE_BYTES)
        .max_encoding_message_size(MESSAGE_BYTES);
    let admin = admin_service::Admin::new(handle.clone(), Arc::clone(feed));
    let accounting = LowPriority {
        service: AccountingServiceServer::new(accounting_service::Accounting {
            handle: handle.clone(),
            admin: admin.clone(),
        }),
        readers: readers.clone(),
    };
    let policies = LowPriority {
        service: PolicyServiceServer::new(policy_service::Policies::new(
            handle.clone(),
            admin.clone(),
        )),
        readers: readers.clone(),
    };
    let admin = AdminServiceServer::new(admin)
        .max_decoding_message_size(MESSAGE_BYTES)
        .max_encoding_message_size(MESSAGE_BYTES);
    let admin = LowPriority {
        service: admin,
        readers: readers.clone(),
    };
    let explain = explain_service::Explain::new(handle.clone(), Arc::clone(feed));
    let explain = ExplainServiceServer::new(explain);
    let explain = LowPriority {
        service: explain,
        readers,
    };
    let events = events_service::Events::new(handle.clone(), Arc::clone(feed));
    let events = EventServiceServer::new(events);
    let masters = PeerServiceServer::new(peer_service::Peers::new(handle.clone()))
        .max_decoding_message_size(transport::MESSAGE_BYTES)
        .max_encoding_message_size(transport::MESSAGE_BYTES);
    let access = AccessServiceServer::new(access_service::Access {
        handle: handle.clone(),
        registry,
    })
    .max_decoding_message_size(ACCESS_MESSAGE_BYTES);
    let mut routes = Routes::builder();
    routes
        .add_service(frameworks)
        .add_service(agents)
        .add_service(masters)
        .add_service(access)
        .add_service(admin)
        .add_service(accounting)
        .add_service(policies)
        .add_service(explain)
        .add_service(events);
    // The descriptors are compiled in, and tests check that they decode.
    if let Err(error) = mete_proto::standard::add(&mut routes, SERVICES) {
        tracing::error!(%error, "gRPC reflection is disabled: cannot read the descriptors");
    }
    routes.routes()
}
