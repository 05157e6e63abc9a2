# An image with degan. TORCH is the build of PyTorch; compose.yaml sets it.
FROM python:3.14-slim
ARG TORCH=cpu
RUN pip install --no-cache-dir --index-url https://download.pytorch.org/whl/${TORCH} torch torchvision
RUN pip install --no-cache-dir PyWavelets 'cryptography>=42' 'fakeredis>=2.39' 'greenlet>=3' 'huggingface_hub>=0.24' 'imagecodecs>=2025.3.30' 'jinja2>=3.1' 'msgpack>=1.2.3' 'msgspec>=0.21' 'nibabel>=5' 'numpy>=1.24' 'openpyxl>=3.1' 'pillow>=10.1' 'pydicom>=3.0.1' pylibjpeg-openjpeg 'pylibjpeg>=2' 'pyyaml>=6' 'redis[hiredis]>=5.0.4' 'rich>=13' 'safetensors>=0.4' scikit-learn 'scipy>=1.10' 'xxhash>=4' 'zstandard>=0.22'
ADD degan.tar.gz /opt/degan
ENV PYTHONPATH=/opt/degan PYTHONUNBUFFERED=1 OMP_NUM_THREADS=1 HOME=/tmp USER=degan
USER 1000:1000
ENTRYPOINT ["python", "-m", "degan.worker"]
