"""The sections of a run's page: functions from a run to blocks. `degan.reports.run_page` orders them."""
