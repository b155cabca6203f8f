//! Mail about jobs. The site's program sends it, and is called as Slurm calls its `MailProg`:
//! <https://slurm.schedmd.com/slurm.conf.html#OPT_MailProg>.

use std::path::PathBuf;
use std::time::Duration;

use mete_proto::batch::v1::MailRecord;
use tokio::process::Command;

use crate::site::program;

/// What the program gets of the framework's own environment.
const INHERITED: [&str; 3] = ["HOME", "LANG", "PATH"];

/// How mail is sent.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MailSettings {
    /// The program; `None` = no mail.
    pub program: Option<PathBuf>,
    /// The domain of recipients that have none.
    pub domain: Option<String>,
    /// How long the program may take for one mail.
    pub timeout: Duration,
}

impl Default for MailSettings {
    fn default() -> Self {
        Self {
            program: None,
            domain: None,
            timeout: Duration::from_secs(60),
        }
    }
}

impl MailSettings {
    /// Why this process cannot run the program, if it cannot.
    #[must_use]
    pub fn fault(&self) -> Option<String> {
        program::fault("the mail program", self.program.as_ref()?)
    }

    fn addresses(&self, recipients: &str) -> String {
        let complete = |name: &str| match &self.domain {
            Some(domain) if !name.contains('@') => format!("{name}@{domain}"),
            Some(_) | None => name.to_owned(),
        };
        let addresses: Vec<String> = recipients.split(',').map(complete).collect();
        addresses.join(",")
    }

    /// Runs the program once. A failure is logged, returned and not retried.
    pub(crate) async fn send(self, message: MailRecord) -> Result<(), String> {
        let Some(program) = &self.program else {
            return Ok(());
        };
        let (mut command, to) = (Command::new(program), self.addresses(&message.recipients));
        let inherited = INHERITED.map(|name| Some((name, std::env::var_os(name)?)));
        command
            .args(["-s", &message.subject, &to])
            .env_clear()
            .envs(inherited.into_iter().flatten())
            .envs(message.variables);
        let (output, stderr) = program::run(command, self.timeout, None, String::new()).await;
        output.map(drop).inspect_err(|fault| {
            let subject = message.subject;
            tracing::warn!(to, subject, ?stderr, "the mail program {fault}");
        })
    }
}
