//! The `PredictReports` gRPC service. It is apart from `Predictions`, whose released trait cannot gain methods.

use tidewater_proto::rpc::predict_reports_server;

use super::{predict::get_predict_report, unary_service};

unary_service! {
    predict_reports_server::PredictReports, predict_reports_server::PredictReportsServer<Service>;
    get_predict_report(consensus; PredictReportRequest) -> PredictReport;
}
