//! [`Denial`]: why a request to a host with a secret is refused. The command, its user and the log get this text.

#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Denial {
    #[error("the request names another host than its connection")]
    OtherHost,
    #[error("this method is not allowed at a host with a secret")]
    Method,
    #[error("{0} has a credential that is not the stand-in of a --secret for this host")]
    OtherCredential(String),
    #[error("{0} has a stand-in, which works only in an authentication header")]
    MisplacedStandIn(String),
    #[error("a forge takes its secret only for reads, new pull requests and the pushes of --allow-push")]
    ForgeWrite,
    #[error("labels, assignees and reviewers can be set only on a pull request that this run has opened")]
    OtherPullRequest,
    #[error("only the labels, assignees and reviewers of a pull request can be changed, in one variable as gh does")]
    PullRequestEdit,
    #[error("--allow-push uploads no new file to Git LFS. Push this commit from outside the sandbox")]
    LfsUpload,
    #[error("this host serves git, but its API is not limited as a forge's. Start the secret's name with GIT_")]
    UnknownForge,
    #[error("cannot tell what the request would change, because {0}")]
    Unclassified(&'static str),
    #[error("a push needs --allow-push BRANCH")]
    NoPush,
    #[error("--allow-push applies only to the project's remote, {0}")]
    OtherRepository(String),
    #[error("{name} is not a branch that matches --allow-push {allowed}")]
    OtherRef { name: String, allowed: String },
    #[error("--allow-push does not allow deleting {0}")]
    Deletion(String),
}
