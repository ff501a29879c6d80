//! Former names of public items, kept for code that was written against a released version.

impl crate::ScratchDir {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `create`")]
    pub fn make(parent: Option<&std::path::Path>) -> Result<Self, crate::ClusterError> {
        Self::create(parent)
    }
}

impl crate::Cluster {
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
    pub fn seats(&self) -> impl Iterator<Item = crate::Daemon> {
        self.daemons()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `daemon_of`")]
    pub fn seat_of(
        &self,
        server: u64,
    ) -> Result<Option<crate::Daemon>, tidewater_proto::meta_client::MetaError> {
        self.daemon_of(server)
    }
}
