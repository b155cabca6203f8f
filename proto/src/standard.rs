//! The standard gRPC services of every mete server: health, and reflection v1 and v1alpha.

use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use futures_util::FutureExt;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;
use tonic::service::RoutesBuilder;
use tonic_health::ServingStatus;
use tonic_reflection::server::{Builder, Error};

const HEALTH: &str = "grpc.health.v1.Health";

/// Adds health and reflection. `services` are the full names of the server's own services, such as
/// `mete.node.v1.NodeService`; reflection lists only what is served.
///
/// # Errors
/// None at present. If the built-in descriptors cannot be decoded, the calls of reflection fail.
pub fn add(routes: &mut RoutesBuilder, services: &[&str]) -> Result<(), String> {
    let (reporter, health) = tonic_health::server::health_reporter();
    for service in services.iter().chain(&[HEALTH]) {
        // The reporter's lock is not shared yet, so this never waits.
        let set = reporter.set_service_status(service, ServingStatus::Serving);
        tokio::task::unconstrained(set).now_or_never();
    }
    routes.add_service(health);
    let builder = || {
        let mut builder = Builder::configure()
            .register_encoded_file_descriptor_set(crate::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            // Clients look up the types of error details here.
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
            .with_service_name(HEALTH);
        for service in services {
            builder = builder.with_service_name(*service);
        }
        builder
    };
    let (v1, v1alpha) = (builder(), builder());
    routes
        .add_service(OnFirstCall::new(Box::new(move || v1.build_v1())))
        .add_service(OnFirstCall::new(Box::new(move || v1alpha.build_v1alpha())));
    Ok(())
}

type Build<S> = Box<dyn FnOnce() -> Result<S, Error> + Send>;

/// A service that is built when it is first called. Few servers are ever asked for their
/// descriptors, and decoding them would delay every start and keep several MiB.
#[derive(Clone)]
struct OnFirstCall<S>(Arc<LazyLock<Result<S, Error>, Build<S>>>);

impl<S> OnFirstCall<S> {
    fn new(build: Build<S>) -> Self {
        Self(Arc::new(LazyLock::new(build)))
    }
}

impl<S: NamedService> NamedService for OnFirstCall<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for OnFirstCall<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !> + Clone,
    S::Future: Send + 'static,
{
    type Response = S::Response;
    type Error = !;
    type Future = BoxFuture<S::Response, !>;

    /// tonic's generated servers are always ready.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        match &**self.0 {
            Ok(service) => Box::pin(service.clone().call(request)),
            Err(error) => {
                let response = Status::internal(error.to_string()).into_http();
                Box::pin(std::future::ready(Ok(response)))
            }
        }
    }
}
