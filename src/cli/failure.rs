//! Reason why a command failed, and the exit code for scripts.

use std::{fmt::Display, io};

use fated_client::ClientError;
use fated_core::kernel::ApiError;
use tonic::{Code, Status};

/// Text of etcd's client for every timeout.
const DEADLINE_TEXT: &str = "context deadline exceeded";
/// Start of tonic's text for a response above the limit. Servers use another text for requests.
const LONG_RESPONSE_TEXT: &str = "Error, decoded message length too large";

/// Failure of a command, with its exit code and texts.
#[derive(Debug)]
pub struct Failure {
    /// Exit code of the process.
    pub code: u8,
    /// Text that is printed after `Error: `. `None` if everything was printed before.
    pub text: Option<String>,
    /// Remedy or cause, printed after the text.
    pub advice: Option<String>,
}

impl Failure {
    fn new(code: u8, text: impl Display) -> Self {
        Self {
            code,
            text: Some(text.to_string()),
            advice: None,
        }
    }

    /// Creates a failure for an error of the server or a missing response.
    pub fn error(text: impl Display) -> Self {
        Self::new(1, text)
    }

    /// Creates a failure for a missing connection.
    pub fn connection(text: impl Display) -> Self {
        Self::new(2, text)
    }

    /// Creates a failure for invalid standard input.
    pub fn input(text: impl Display) -> Self {
        Self::new(3, text)
    }

    /// Creates a failure for an unsupported value of a flag.
    pub fn feature(text: impl Display) -> Self {
        Self::new(4, text)
    }

    /// Creates a failure for a command that was interrupted.
    pub fn interrupted(text: impl Display) -> Self {
        Self::new(5, text)
    }

    /// Creates a failure for invalid arguments.
    pub fn arguments(text: impl Display) -> Self {
        Self::new(128, text)
    }

    /// Creates a failure that prints nothing.
    pub fn silent(code: u8) -> Self {
        Self {
            code,
            text: None,
            advice: None,
        }
    }

    /// Returns the text for use in another message: the cause of a timeout if it is known,
    /// otherwise the text itself.
    pub fn reason(&self) -> String {
        let cause = self.advice.as_ref().filter(|_| self.is_timeout());
        cause.or(self.text.as_ref()).cloned().unwrap_or_default()
    }

    /// Returns true if a member was unreachable or did not respond in time.
    pub fn is_timeout(&self) -> bool {
        self.text.as_deref() == Some(DEADLINE_TEXT)
    }

    /// Returns true if the member has rejected the call or the login because it is a learner.
    pub(crate) fn is_learner_rejection(&self) -> bool {
        self.text.as_deref() == Some(ApiError::NotSupportedForLearner.text())
    }

    /// Adds a remedy or cause.
    #[must_use]
    pub fn with_advice(mut self, advice: impl Display) -> Self {
        self.advice = Some(advice.to_string());
        self
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        ClientError::from(status).into()
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        match error {
            ClientError::InvalidOptions(reason) => Self::arguments(reason),
            ClientError::NoEndpoints => Self::connection(error),
            // Scripts match the first line, which is that of etcd's client. The cause follows it.
            ClientError::Unreachable(cause) => Self::error(DEADLINE_TEXT).with_advice(cause),
            ClientError::Timeout => Self::error(DEADLINE_TEXT).with_advice(
                "the cluster did not reply in time; check it with `endpoint status`, or raise \
                 --command-timeout",
            ),
            ClientError::Status(status) if status.message().starts_with(LONG_RESPONSE_TEXT) => {
                Self::error(status_text(&status)).with_advice(
                    "the request was executed, but its response exceeds --max-recv-bytes",
                )
            }
            ClientError::Status(status) => Self::error(status_text(&status)),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::new(6, error)
    }
}

/// Formats an error of a server like etcd's client: etcd's own errors consist of their text only.
pub fn status_text(status: &Status) -> String {
    let message = status.message();
    if message.starts_with("etcdserver: ") {
        return message.to_owned();
    }
    let code = match status.code() {
        Code::Cancelled => "Canceled".to_owned(),
        Code::DeadlineExceeded => return DEADLINE_TEXT.to_owned(),
        code => format!("{code:?}"),
    };
    format!("rpc error: code = {code} desc = {message}")
}
