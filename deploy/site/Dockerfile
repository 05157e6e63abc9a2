# A site of a study. In a clone of degan: docker build -f deploy/site/Dockerfile -t degan-site .
FROM python:3.11-slim
ARG TORCH=cpu
RUN pip install --no-cache-dir --index-url https://download.pytorch.org/whl/${TORCH} torch torchvision
COPY setup.cfg pyproject.toml README.md LICENSE /opt/degan/
COPY config /opt/degan/config
COPY degan /opt/degan/degan
COPY examples /opt/degan/examples
COPY launch /opt/degan/launch
COPY peers /opt/degan/peers
RUN pip install --no-cache-dir '/opt/degan[medical]'
ENV PYTHONUNBUFFERED=1 HOME=/tmp USER=site
WORKDIR /site
ENTRYPOINT ["degan", "join"]
