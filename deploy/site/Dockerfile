# A site of a study. In a clone of degan: docker build -f deploy/site/Dockerfile -t degan-site .
FROM python:3.14-slim
ARG TORCH=cpu
RUN pip install --no-cache-dir --index-url https://download.pytorch.org/whl/${TORCH} 'torch>=2.14' torchvision
COPY setup.cfg pyproject.toml README.md LICENSE /opt/degan/
COPY config /opt/degan/config
COPY degan /opt/degan/degan
COPY docs /opt/degan/docs
COPY examples /opt/degan/examples
COPY launch /opt/degan/launch
COPY peers /opt/degan/peers
RUN pip install --no-cache-dir '/opt/degan[medical]'
ENV PYTHONUNBUFFERED=1 HOME=/tmp USER=site
# The privacy ledger and the pretrained weights must outlive the container.
ENV DEGAN_LEDGER=/site/ledger DEGAN_CACHE=/site/cache
WORKDIR /site
# The arguments are those of `degan join`, unless they begin with another command of a site.
ENTRYPOINT ["sh", "-c", "case $1 in serve|approve|fetch|record|join) ;; *) set -- join \"$@\" ;; esac; exec degan \"$@\"", "sh"]
