# An image with degan. TORCH is the build of PyTorch; compose.yaml sets it.
FROM python:3.14-slim
ARG TORCH=cpu
RUN pip install --no-cache-dir --index-url https://download.pytorch.org/whl/${TORCH} 'torch>=2.14' torchvision
RUN pip install --no-cache-dir 'PyWavelets>=1.10' 'chardet>=7.9' 'cryptography>=51.0.1' 'fakeredis>=2.42' 'greenlet>=3.5.6' 'huggingface_hub>=2.10' 'imagecodecs>=2027.1' 'jinja2>=3.1.6' 'msgpack>=1.2.4' 'msgspec>=0.23' 'nibabel>=5.5' 'numpy>=2.6' 'openpyxl>=3.1' 'pillow>=13.1' 'psutil>=7.2.2' 'pydicom>=3.0.1' 'pylibjpeg-openjpeg>=2.6' 'pylibjpeg>=2.1' 'pyyaml>=6.0.5' 'redis[hiredis]>=8.2.1' 'rich>=15.0' 'safetensors>=0.8' 'scikit-learn>=1.10' 'scipy>=1.18.1' 'tifffile>=2027.1.8' 'timm>=1.1' 'xxhash>=4.1'
ADD degan.tar.gz /opt/degan
ENV PYTHONPATH=/opt/degan PYTHONUNBUFFERED=1 OMP_NUM_THREADS=1 HOME=/tmp USER=degan
USER 1000:1000
ENTRYPOINT ["python", "-m", "degan.worker"]
