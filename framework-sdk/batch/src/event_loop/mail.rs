//! Hands the queue's mail to the site's program, in the background.

use super::EventLoop;

/// Maximum number of mail processes at a time.
const MAX_PROCESSES: usize = 4;

/// A mail's number, and how the program failed on it, if it did.
pub(super) type Mailed = (u64, Result<(), String>);

impl EventLoop {
    pub(super) fn mailed(&mut self, (number, outcome): Mailed) {
        self.shared.change(|queue| queue.mails.spool.remove(number));
        let mut failure = self.shared.mail_failure.lock();
        let since = failure
            .as_ref()
            .map_or_else(|| self.shared.now(), |it| it.0);
        *failure = outcome.err().map(|fault| (since, fault));
    }

    /// Call this only while all changes are stored.
    pub(super) fn send_mail(&mut self) {
        while self.mailing.len() < MAX_PROCESSES
            && let Some((number, mail)) = self.shared.change(|queue| queue.mails.spool.take_next())
        {
            let settings = self.shared.settings.mail.clone();
            self.mailing
                .spawn(async move { (number, settings.send(mail).await) });
        }
        let count = self.shared.change(|queue| queue.mails.spool.take_dropped());
        if count > 0 {
            tracing::warn!(count, "dropping mail: too much waits for the mail program");
        }
    }
}
