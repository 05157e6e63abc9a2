"""The sections of a run's page: functions from a run to blocks. `degan.reports.pages.run_page` orders them."""
