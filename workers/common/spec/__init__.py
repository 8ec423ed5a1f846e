"""The job spec, shared by the service and local runs. It needs pydantic, so rank processes do not import it."""
