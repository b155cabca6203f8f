//! Hands the queue's mail to the site's program, in the background.

use super::EventLoop;

/// Maximum number of mail processes at a time.
const MAX_PROCESSES: usize = 4;

impl EventLoop {
    /// Call this only while all changes are stored.
    pub(super) fn send_mail(&mut self) {
        while self.mailing.len() < MAX_PROCESSES
            && let Some(message) = self.shared.change(|queue| queue.mails.take_next())
        {
            let settings = self.shared.settings.mail.clone();
            self.mailing.spawn(settings.send(message));
        }
        let count = self.shared.change(|queue| queue.mails.take_dropped());
        if count > 0 {
            tracing::warn!(count, "dropping mail: too much waits for the mail program");
        }
    }
}
