//! Looks up and pulls an image for a requester, with their logins and within their access.

use std::io;
use std::sync::Arc;

use super::client::CriError;
use super::context::RunContext;
use super::image_access::ImageAccess;
use super::image_gc;
use super::logins::{Login, Requester};
use super::retry::is_temporary;

/// The id of a local image that the requester may use.
pub(super) async fn cached(
    cx: &RunContext,
    name: &str,
    requester: &Requester,
) -> Result<Option<String>, CriError> {
    match (image_gc::find(cx, name).await?, requester.identity()) {
        (Some(image), Some(identity)) => {
            access(cx, move |it| {
                Ok(it.allows(&image, &identity).then_some(image.id))
            })
            .await
        }
        (image, _) => Ok(image.map(|image| image.id)),
    }
}

/// Tries each login and then none, so that an expired login does not block a public image.
pub(super) async fn with_logins(
    cx: &RunContext,
    name: &str,
    requester: &Requester,
) -> Result<String, CriError> {
    let logins = requester.logins(&cx.shared.files).await;
    let mut first = None;
    for login in logins.all.into_iter().map(Some).chain([None]) {
        match attempt(cx, name, requester, login).await {
            Err(error) if !error.is_unavailable() && !is_temporary(&error) => {
                first.get_or_insert(error.to_string());
            }
            outcome => return outcome,
        }
    }
    let (error, notes) = (first.unwrap_or_default(), logins.notes.join("; "));
    // The notes come first, because long messages are truncated.
    Err(CriError::Refused(format!("({notes}) {error}")))
}

async fn attempt(
    cx: &RunContext,
    name: &str,
    requester: &Requester,
    login: Option<Login>,
) -> Result<String, CriError> {
    let intent = login
        .as_ref()
        .filter(|it| it.is_personal)
        .map(|_| requester.image.to_string());
    let pull = image_gc::pull(cx, name, login.map(|it| it.auth));
    let Some(identity) = requester.identity() else {
        return pull.await;
    };
    if let Some(intent) = intent.clone() {
        let cached = cx.client.image(name).await?;
        access(cx, move |it| it.begin(&intent, cached)).await?;
    }
    let pulled = pull.await;
    let image = match &pulled {
        Ok(id) => cx.client.image(id).await?,
        // The image may have arrived, so the intent stays.
        Err(error) if error.is_unavailable() => return pulled,
        Err(_) => None,
    };
    access(cx, move |it| {
        image.map_or(Ok(()), |image| it.allow(&image, &identity))?;
        intent.map_or(Ok(()), |intent| it.end(&intent))
    })
    .await?;
    pulled
}

async fn access<T: Send + 'static>(
    cx: &RunContext,
    work: impl FnOnce(&ImageAccess) -> io::Result<T> + Send + 'static,
) -> Result<T, CriError> {
    let shared = Arc::clone(&cx.shared);
    let done = cx.shared.blocking(move || work(&shared.image_access)).await;
    done.ok_or_else(|| CriError::Unavailable("the agent is stopping".to_owned()))?
        .map_err(|error| {
            CriError::Refused(format!("cannot save the list of private images: {error}"))
        })
}
