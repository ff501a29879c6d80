//! Opens the schedule's repository, and shares it between tasks.

use std::{rc::Rc, time::Instant};

use tokio::sync::Mutex;

use super::Schedule;
use crate::{Error, Repository};

/// The open repository, and when it was opened.
#[derive(Default)]
pub(super) struct Cache(Mutex<Option<(Instant, Rc<Repository>)>>);

impl Schedule<'_> {
    /// Opens the repository for reading.
    pub(super) async fn repository(&self) -> Result<Rc<Repository>, Error> {
        self.cached(async { (self.open)(false).await }).await
    }

    /// Opens the repository for writing, and returns it with its id. Fails if it has vanished or been replaced.
    pub(super) async fn own_repository(&self) -> Result<(Rc<Repository>, String), Error> {
        let mut destination = self.destination.borrow().clone();
        let repository = self.cached(destination.open(self.cluster, self.open)).await?;
        match destination.identify(&repository).await {
            Ok(id) => {
                self.destination.borrow_mut().address = destination.address;
                Ok((repository, id))
            }
            Err(failure) => {
                self.close().await;
                Err(failure)
            }
        }
    }

    /// Opens the repository for maintenance, which must not create one in place of a vanished one.
    pub(super) async fn existing_repository(&self) -> Result<Rc<Repository>, Error> {
        if self.destination.borrow().is_known() {
            return Ok(self.own_repository().await?.0);
        }
        self.close().await;
        self.repository().await
    }

    /// Drops the open repository, because the next one at this location may have another key.
    pub(super) async fn close(&self) {
        self.cache.0.lock().await.take();
    }

    /// Opens the repository once per period, which notices changed keys without deriving one for each volume. Opens it
    /// sooner if the location has another repository, which has another master key.
    pub(super) async fn cached(
        &self,
        open: impl Future<Output = Result<Repository, Error>>,
    ) -> Result<Rc<Repository>, Error> {
        let mut opened = self.cache.0.lock().await;
        if let Some((at, repository)) = &*opened
            && at.elapsed() < self.pace.period()
            && repository.store.check_identity().await.is_ok()
        {
            return Ok(Rc::clone(repository));
        }
        let repository = Rc::new(Box::pin(open).await?);
        *opened = Some((Instant::now(), Rc::clone(&repository)));
        Ok(repository)
    }
}
