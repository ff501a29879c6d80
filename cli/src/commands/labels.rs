//! The flags that set a volume's labels, and those that select volumes.

use tidewater_proto::{
    labels::{self, LabelError, Labels},
    rpc,
};

use crate::{
    commands::Context,
    failure::{Code, Failure},
};

#[derive(Debug, clap::Args)]
pub(crate) struct LabelArgs {
    /// Give the volume this label; may be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = labels::parse)]
    labels: Vec<(String, String)>,
}

impl LabelArgs {
    pub(super) fn checked(&self) -> Result<Labels, Failure> {
        let mut all = Labels::new();
        for (key, value) in &self.labels {
            if all.insert(key.clone(), value.clone()).is_some_and(|earlier| earlier != *value) {
                return Err(Failure::new(Code::Usage, format!("label {key:?} has two values")));
            }
        }
        labels::check(&all).map_err(|error| Failure::new(Code::Usage, error.to_string()))?;
        Ok(all)
    }
}

pub(super) fn parse_key(text: &str) -> Result<String, LabelError> {
    labels::check_key(text).map(|()| text.to_owned())
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Only volumes that match KEY=VALUE, KEY!=VALUE, KEY or !KEY; may be repeated, and all must match
    #[arg(long = "label", value_name = "FILTER")]
    filters: Vec<rpc::LabelFilter>,
    /// Only volumes whose names start with this
    #[arg(long)]
    prefix: Option<String>,
    /// List at most this many volumes, and print a token for the next page
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Continue after the page that printed this token
    #[arg(long, value_name = "TOKEN")]
    page_token: Option<String>,
}

impl ListArgs {
    pub(super) async fn fetch(
        self,
        context: &Context,
        trash: bool,
    ) -> Result<rpc::ListVolumesReply, Failure> {
        let request = rpc::ListVolumesRequest {
            trash,
            filters: self.filters,
            prefix: self.prefix.unwrap_or_default(),
            page_token: self.page_token.unwrap_or_default(),
            limit: self.limit.unwrap_or_default(),
        };
        Ok(context.cluster.list_volumes(request).await?)
    }
}
