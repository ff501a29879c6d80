//! Former names of public items, kept for code that was written against a released version.

// Enums are re-exported, because variants cannot be imported through a type alias.
#[doc(hidden)]
pub use crate::launcher::Daemon as Seat;

#[doc(hidden)]
#[deprecated(note = "renamed to `ScratchDir`")]
pub type Folder = crate::launcher::ScratchDir;

impl crate::launcher::ScratchDir {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `create`")]
    pub fn make(parent: Option<&std::path::Path>) -> Result<Self, crate::launcher::ClusterError> {
        Self::create(parent)
    }
}

impl crate::launcher::Cluster {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `directory`")]
    pub fn folder(&self) -> &std::path::Path {
        self.directory()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `keep_directory`")]
    pub fn keep_folder(&mut self) {
        self.keep_directory();
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `daemons`")]
    pub fn seats(&self) -> impl Iterator<Item = Seat> {
        self.daemons()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `daemon_of`")]
    pub fn seat_of(
        &self,
        server: u64,
    ) -> Result<Option<Seat>, tidewater_proto::meta_client::MetaError> {
        self.daemon_of(server)
    }
}
